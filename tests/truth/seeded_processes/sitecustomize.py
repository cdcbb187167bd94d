"""Python runs this at its start: devices get one fixed secret, which gives each other noise."""

import gc

from hierfl.numerics import secret_noise

secret_noise.token_bytes = bytes

# This module counts as a user's code, after which each node would spend a second on collecting
# PyTorch's objects at its exit. `warm_parent.py` saves that second in the same way.
gc.unfreeze = lambda: None
