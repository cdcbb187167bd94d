"""The modules of `hierfl.learning.tabular` that only stored data name."""
