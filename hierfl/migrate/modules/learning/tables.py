"""The module `hierfl.learning.tables` of stored pickles and stored code."""

from hierfl.migrate.module_names import add_stored_names

add_stored_names(__name__)
