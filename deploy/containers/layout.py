"""The paths, volumes and ports on which a compose file and the commands in its containers agree."""

from __future__ import annotations

TOPOLOGY_PATH = "/topology.yaml"
CODE_PATH = "/code"
DATA_PATH = "/data"

STATE_PATH = "/state"
"""A node's checkpoints and results. The setup container has the cloud's folder, read-only."""

LINK_PORT = 9400
"""The port at which each parent listens for its children."""

LATER_PROFILE = "later"
"""The Compose profile of the nodes that `least` leaves out; `up` starts them only by name."""

SETTINGS_PATH = "/settings"
"""The folder of a container's own topology; in the setup, with a subfolder for each container."""
SETTINGS_FILE_NAME = "topology.yaml"

WORK_PATH = "/work"
"""The working folder of a Flower app: a volume of each node."""

CERTS_PATH = "/certs"
"""The folder of a node's certificates; in the setup, with a subfolder for each container."""

AUTHORITY_VOLUME = "hierfl-ca"
AUTHORITY_PATH = "/ca"
"""The CA and all keys; only the setup container has them."""

PACKAGES_VOLUME = "hierfl-packages"
PACKAGES_PATH = "/packages"

HUB_VOLUME = "hierfl-hub"
ENCODER_PATH = "/encoder"
"""The user's folder of `data.encoder`, or the cache of Hugging Face's hub in `HUB_VOLUME`."""

INITIAL_MODEL_PATH = "/start_from.safetensors"
"""Where the weights file of `start_from` is mounted in the cloud's container."""

INITIAL_DESCRIPTION_PATH = "/start_from.json"
"""Where the columns, classes and scaling of the `start_from` model are mounted."""
