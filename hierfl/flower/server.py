"""Stands in for `flwr.server`: `start_server` is hierfl's, and all other names are Flower's."""

from __future__ import annotations

import os
from typing import Any

from hierfl.errors import ConfigError
from hierfl.flower.compression.exemptions import ExactArrays, parse_exact_arrays
from hierfl.flower.scripts.endpoints import make_server_tls
from hierfl.flower.scripts.measuring import PowerSettings, record_nodes
from hierfl.flower.scripts.open_grid import OpenGrid
from hierfl.flower.scripts.rounds import ScriptRounds, flower_log, make_server
from hierfl.flower.scripts.stopping import close_when_stopped
from hierfl.link.flower_compat import import_older_module


def start_server(
    *,
    server_address: str = "[::]:8080",
    server: Any = None,
    config: Any = None,
    strategy: Any = None,
    client_manager: Any = None,
    grpc_max_message_length: int | None = None,
    certificates: tuple[bytes, bytes, bytes] | None = None,
    compress: bool = False,
    one_bit: bool = False,
    exact_arrays: ExactArrays | None = None,
    average_at_edges: bool = False,
    nodes_csv: str | os.PathLike[str] | None = None,
    meter: str | None = None,
    watts: float | None = None,
) -> Any:
    """Train with the clients that connect, directly or through edges; return Flower's `History`.

    Args:
        server_address: "host:port" to listen at.
        server: a `flwr.server.Server`, instead of `strategy` and `client_manager`.
        config: a `ServerConfig`; None: one round.
        strategy: a strategy of `flwr.server.strategy`; None: FedAvg.
        client_manager: a `ClientManager`; None: Flower's default.
        grpc_max_message_length: not needed: a message may have half the size of the memory.
        certificates: for TLS, the CA's certificate, the server's certificate and its key, as PEM.
        compress: whether models are compressed in both directions, as by `Compressed`.
        one_bit: whether models are compressed as by `OneBit` instead. That compression is coarse,
            and can multiply the error of a regression: compare the result once with the result of
            `compress`.
        exact_arrays: the positions of arrays that compression never rounds, from 0; -1 is the last.
        average_at_edges: says that the strategy needs only the weighted mean of the models, so that
            edges may average them. Flower's own averaging strategies are recognized without it,
            and for those that need each model, such as FedMedian, it is ignored with a warning.
        nodes_csv: a file that gets each node's time, bytes and energy in each round, in place of
            its earlier content; None: nothing is measured.
        meter: for `nodes_csv`, a shell command that prints the server's power in watts.
        watts: without a meter, the power of a busy CPU core, from which the energy is estimated.

    Raises:
        ConfigError: if an argument cannot work.
        LinkError: if the address cannot be bound.
    """
    if certificates is not None and [*map(type, certificates)] != [bytes] * 3:
        raise ConfigError("certificates", "expected the bytes of three files: CA, certificate, key")
    exact = parse_exact_arrays(exact_arrays)
    power = PowerSettings(meter, watts)
    server, config = make_server(server, config, strategy, client_manager)
    tls = make_server_tls(server_address, certificates[1:] if certificates else None)
    grid = OpenGrid(server_address, server_tls=tls)
    with close_when_stopped(grid.link), record_nodes(grid, nodes_csv, power) as create_file:
        flower_log.info("hierfl listens at %s, config: %s", grid.link.open(), config)
        create_file()
        rounds = ScriptRounds(
            grid,
            server,
            compress=compress,
            one_bit=one_bit,
            exact_arrays=exact,
            average_at_edges=average_at_edges,
        )
        return rounds.run(config)


def __getattr__(name: str) -> Any:
    if name.startswith("_"):
        raise AttributeError(name)
    return getattr(import_older_module("server"), name)
