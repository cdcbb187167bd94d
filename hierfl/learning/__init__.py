"""Models, data sets and gradients. This package imports torch only in its modules."""

from hierfl.migrate.module_names import locate_stored_modules

__path__.append(locate_stored_modules(__name__))
