"""The Python API for programs and notebooks: it runs federations like the command line."""

from hierfl.migrate.module_names import locate_stored_modules

__path__.append(locate_stored_modules(__name__))
