"""The warning about a name of an earlier release."""

from hierfl.deprecation import warn_of_former_name as warn

__all__ = ["warn"]
