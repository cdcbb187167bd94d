"""The step after a run, in which a device adapts the common model and chooses its own."""
