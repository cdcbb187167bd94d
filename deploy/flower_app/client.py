"""A device in the run of a Flower app: serves the user's ClientApp over hierfl's link."""

from __future__ import annotations

import logging
from copy import deepcopy

from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from hierfl.config import CLOUD, Config
from hierfl.config.node_config import AppNodeConfigs
from hierfl.deploy.flower_app.app import (
    derive_flower_run_id,
    fingerprint_app_code,
    load_app_component,
    read_topology_app,
    refuse_legacy_interface,
    route_flower_log_to_node,
)
from hierfl.deploy.flower_app.node_metrics import NODE_METRICS_KEY
from hierfl.flower import unchanged_arrays
from hierfl.link import link_pb2 as pb
from hierfl.link.client import LinkClient
from hierfl.link.options import make_child_options
from hierfl.process.heap import keep_freed_memory
from hierfl.tls.policy import load_identity, warn_of_expiry

log = logging.getLogger(__name__)

MIN_REVISION_RESTORING_ARRAYS = 4
"""The first protocol revision in which parents restore the arrays that a reply omits."""


class DeviceClientApp(ClientApp):
    """Wraps the user's ClientApp so that messages look as they do on Flower's own engine.

    Messages are addressed to the context's node id, which is unique in the whole tree, instead of
    the device's id at its edge. The record that hierfl adds for edges is removed.
    As in Flower's simulation, an exception undoes what the app has written to `context.state` for
    that message.

    Attributes:
        omits_unchanged_arrays: whether replies omit the arrays that the app has not changed.
    """

    def __init__(self, app: ClientApp) -> None:
        super().__init__()
        self._app = app
        self.omits_unchanged_arrays = False

    def __call__(self, message: Message, context: Context) -> Message:
        message.content.pop(NODE_METRICS_KEY, None)
        sent = unchanged_arrays.copy_request_arrays(message) if self.omits_unchanged_arrays else {}
        node_id_at_parent = message.metadata.dst_node_id
        message.metadata.dst_node_id = context.node_id
        state = deepcopy(context.state)  # cheap: the immutable bytes of arrays are not copied
        try:
            reply = self._app(message, context)
        except BaseException:
            context.state = state
            raise
        finally:  # the link's error reply also needs the id that the parent knows
            message.metadata.dst_node_id = node_id_at_parent
        if not isinstance(reply, Message):
            return reply  # the link reports the invalid reply
        if reply.metadata.reply_to_message_id == message.metadata.message_id:
            reply = _readdress_reply(reply, message)
            unchanged_arrays.omit_unchanged_arrays(reply, sent)
        return reply


def _readdress_reply(reply: Message, request: Message) -> Message:
    """Return a copy of a reply whose source is the request's current destination."""
    if reply.has_error():
        repeated = Message(reply.error, reply_to=request)
    else:
        repeated = Message(reply.content, reply_to=request)
    repeated.metadata.group_id = reply.metadata.group_id
    repeated.metadata.message_type = reply.metadata.message_type
    repeated.metadata.created_at = reply.metadata.created_at
    repeated.metadata.ttl = reply.metadata.ttl
    return repeated


def run_app_device(config: Config, name: str, own_name: str | None = None) -> None:
    """Serve as one device of a topology with an app, until the run is done.

    Node ids count the cloud's children first, so that they equal the ids that the ServerApp sees,
    and then the nodes below them.

    Args:
        config: the topology.
        name: the device's name in the topology.
        own_name: see `hierfl.clients.main.run`.

    Raises:
        HierflError: for a failure that the user can correct.
    """
    route_flower_log_to_node()
    keep_freed_memory()
    flower_app = read_topology_app(config)
    for line in flower_app.warnings:
        log.warning("%s", line)
    credentials = load_identity(config, own_name or name)
    warn_of_expiry(credentials)
    app = load_app_component(flower_app.client_reference, "clientapp", ClientApp, flower_app.folder)
    if config.tree.parent_of(name) != CLOUD:
        refuse_legacy_interface(app, "clientapp")
    ids = [child for children in config.tree.children.values() for child in children]
    device_app = DeviceClientApp(app)

    def handle_welcome(welcome: pb.Welcome) -> None:
        client.context.node_id = 1 + ids.index(name)
        client.context.run_id = derive_flower_run_id(welcome.run)
        device_app.omits_unchanged_arrays = welcome.revision >= MIN_REVISION_RESTORING_ARRAYS

    client = LinkClient(
        **make_child_options(config, name, credentials),
        app=device_app,
        model=fingerprint_app_code(flower_app.folder),
        on_welcome=handle_welcome,
    )
    client.context.run_config = flower_app.run_config
    client.context.node_config = AppNodeConfigs(config).resolve(name)
    client.serve()
