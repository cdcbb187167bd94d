"""The command line."""

import sys

try:
    from hierfl.cli.old_packages import exit_if_essentials_are_old

    exit_if_essentials_are_old()  # the commands cannot even be defined with an old typer
    from hierfl.cli.main import main
except KeyboardInterrupt:  # Ctrl-C during the imports
    sys.exit(130)

__all__ = ["main"]
