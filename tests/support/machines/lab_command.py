"""`lab_command.py NAMESPACE ARGUMENT...` runs hierfl's command in a network namespace.

Unlike `ip netns exec`, this script can be a fork of the warm parent, which has imported PyTorch.
"""

import sys

from hierfl.process.fork_server import enter_network_namespace
from hierfl.process.program import run_python_arguments

if __name__ == "__main__":
    del sys.path[0]  # this folder, whose modules would hide those of a test's project
    enter_network_namespace(sys.argv[1])
    run_python_arguments(["-m", "hierfl", *sys.argv[2:]])
