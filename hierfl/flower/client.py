"""Stands in for `flwr.client`: the two functions are hierfl's, and all other names are Flower's."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from flwr.app import Context, RecordDict
from flwr.clientapp import ClientApp

from hierfl.errors import ConfigError
from hierfl.flower.link.voting_client import LinkClient
from hierfl.flower.scripts.client_app import ClientFailed, ScriptClientApp
from hierfl.flower.scripts.endpoints import SERVER_PATIENCE_S, wait_for_server
from hierfl.flower.scripts.measuring import PowerSettings, ScriptSensors
from hierfl.flower.scripts.open_grid import draw_node_id
from hierfl.link.base_grid import DEFAULT_RUN_ID
from hierfl.link.flower_compat import import_older_module
from hierfl.telemetry.progress import encode_progress_json


def start_client(
    *,
    server_address: str,
    client_fn: Callable[..., Any] | None = None,
    client: Any = None,
    grpc_max_message_length: int | None = None,
    root_certificates: bytes | str | None = None,
    insecure: bool | None = None,
    transport: str | None = None,
    authentication_keys: object = None,
    max_retries: int | None = None,
    max_wait_time: float | None = None,
    meter: str | None = None,
    watts: float | None = None,
) -> None:
    """Take part in the run of `hierfl.flower.start_server`, and return when it is over.

    Args:
        server_address: "host:port" of the server, or of an edge.
        client_fn: returns a Flower `Client` for each message; give this or `client`.
        client: a Flower `Client` or `NumPyClient`.
        grpc_max_message_length: not needed: a message may have half the size of the memory.
        root_certificates: for TLS, the certificates to trust: PEM, or the path of its file.
        insecure: whether to use plain text; None: unless there are `root_certificates`.
        transport: only "grpc-bidi", Flower's default, is accepted.
        authentication_keys: refused, since they need a SuperLink.
        max_retries: has no effect, as with Flower's default transport.
        max_wait_time: seconds without a server after which the client gives up; None: 600.
        meter: for the server's `nodes_csv`, a shell command that prints this machine's watts.
        watts: without a meter, the power of a busy CPU core, from which the energy is estimated.

    Raises:
        HierflError: if an argument cannot work, the server is unreachable, or its run has failed.
        Exception: whatever the client's own methods raise.
    """
    if (client is None) == (client_fn is None):
        raise ConfigError("client", "give either this or client_fn")
    if transport not in (None, "grpc-bidi"):
        raise ConfigError("transport", f"hierfl has no {transport!r}", "Leave it out.")
    if authentication_keys is not None:
        hint = "To authenticate devices, use a topology with `hierfl certs`."
        raise ConfigError("authentication_keys", "they need Flower's SuperLink", hint)
    power = PowerSettings(meter, watts)
    patience = SERVER_PATIENCE_S if max_wait_time is None else max_wait_time
    options = wait_for_server(server_address, root_certificates, insecure, patience)
    options["patience"] = patience
    context = Context(DEFAULT_RUN_ID, draw_node_id(), {}, RecordDict(), {})
    flower_app = ClientApp(client_fn or (lambda context: client.to_client()))
    app = ScriptClientApp(flower_app, context, stops_at_error=True)
    name = f"client-{context.node_id}"
    sensors = ScriptSensors(name, power, lambda costs: link.progress(encode_progress_json(costs)))
    link: LinkClient = LinkClient(
        server_address,
        name,
        app,
        on_welcome=lambda welcome: sensors.start() if welcome.asks_usage else None,
        usage=sensors.usage,
        **options,
    )
    try:
        with sensors:
            link.serve()
    except ClientFailed as failure:
        error = failure.__cause__ or failure
    else:
        return
    raise error  # outside the handler, so that the traceback is the client's own


def start_numpy_client(*, server_address: str, client: Any, **options: Any) -> None:
    """Call `start_client` for a `NumPyClient`, with the same arguments."""
    start_client(server_address=server_address, client=client, **options)


def __getattr__(name: str) -> Any:
    if name.startswith("_"):
        raise AttributeError(name)
    return getattr(import_older_module("client"), name)
