"""Data sets: reading files, partitioning samples and preparing them for a model."""

from hierfl.migrate.module_names import add_stored_names

add_stored_names(__name__)
