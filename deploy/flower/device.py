"""The device's ClientApp: it votes until the run is over, then replies to its one message."""

from __future__ import annotations

from hierfl.clients.main import run
from hierfl.deploy.flower.invitation import (
    PARENT_TIMEOUT_S,
    FlowerNode,
    JoinInvitation,
    get_state_folder,
)
from hierfl.learning.runtime.torch_settings import configure_torch
from hierfl.link.responder import withhold_error_text


def run_device_client_app(node: FlowerNode, invitation: JoinInvitation) -> None:
    """Run a device in a ClientApp: connect to the edge that invited it, and train until the end.

    Args:
        node: the device; its node config may name the folder of its data (`data-root`).
        invitation: the edge's invitation.

    Raises:
        HierflError: for any expected error.
    """
    configure_torch()
    name = node.name
    config = node.localize_config(invitation.config) if invitation.config else None
    # Before the run has begun, and if the device is new, the edge assigns its name and config.
    if config is None or name not in config.tree.devices:
        assignment = node.join_parent(invitation)
        name = assignment.name
        config = node.localize_config(assignment.config)
    with withhold_error_text(config.privacy is not None):
        run(
            config,
            [name],
            get_state_folder(config),
            token=invitation.token,
            patience=PARENT_TIMEOUT_S,
            own_name=node.name,
        )
