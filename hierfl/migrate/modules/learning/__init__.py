"""The modules of `hierfl.learning` that only stored data name."""
