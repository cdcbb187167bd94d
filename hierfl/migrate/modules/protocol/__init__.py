"""The modules of `hierfl.protocol` that only stored data name."""
