"""Keeps preloaded packages frozen at a process's exit, as the tests' warm parent does.

Flower's engine starts a process for each message, and each would take a second to exit.
"""

import gc

gc.unfreeze = lambda: None
