"""Checks and estimates before a run that need its model or task, as for `validate` and `cost`."""
