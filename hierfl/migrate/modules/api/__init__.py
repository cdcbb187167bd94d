"""The modules of `hierfl.api` that only stored data name."""
