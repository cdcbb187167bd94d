"""Finds the boards of a topology: devices without PyTorch, which vote through a gateway."""

from __future__ import annotations

from hierfl.config.data_section import Csv
from hierfl.config.nodes import Gateway
from hierfl.config.tree import Tree
from hierfl.config.validators import check_names_known, check_no_duplicates

BOARD_TASKS = ("classification", "regression", "reconstruction")
BOARD_ALGORITHMS = ("hier-signsgd", "ef-lion")
BOARD_MODELS = ("linear", "mlp", "autoencoder")
BOARD_WINDOW_MODEL = "statistics"

CSV_KEYS_THAT_BOARDS_LACK = ("test", "padding", "categories", "cycles", "clock", "transitions")
"""The keys of `csv` whose effect plain rows cannot carry."""

CLASS_COLUMN = "class"
"""The column of a board's rows that has the class which `csv.class_from` gives."""


def list_target_columns(csv: Csv) -> tuple[str, ...]:
    """Return the names of the targets in a board's rows."""
    return (CLASS_COLUMN,) if csv.class_from else tuple(csv.target or ())


def list_gateways(tree: Tree) -> dict[str, Gateway]:
    """Return the gateways by the dotted keys of their sections."""
    return {f"{key}.gateway": edge.gateway for key, _, _, edge in tree.inner if edge.gateway}


def list_gateway_addresses(tree: Tree) -> dict[str, str]:
    """Return the addresses of the gateways, by dotted key."""
    return {f"{key}.address": gateway.address for key, gateway in list_gateways(tree).items()}


def list_boards(tree: Tree, edge: str | None = None) -> list[str]:
    """Return the names of an edge's boards; without an edge, the names of all boards."""
    gateways = (node.gateway for *_, node in tree.inner if edge in (None, node.name))
    return [name for gateway in gateways if gateway for name in gateway.devices]


def check_board_names(tree: Tree) -> None:
    """Raise a validation error unless each gateway names devices of its edge, and each once."""
    for key, _, _, edge in tree.inner:
        if edge.gateway is None:
            continue
        boards = [
            (f"{key}.gateway.devices.{i}", name) for i, name in enumerate(edge.gateway.devices)
        ]
        check_names_known(f"device of {edge.name}", boards, [*edge.devices])
        check_no_duplicates("board", boards)
        ports = {f"{key}.gateway.serial.{name}": name for name in edge.gateway.serial}
        check_names_known("board", ports.items(), [*edge.gateway.devices])
        check_no_duplicates("port", zip(ports, edge.gateway.serial.values(), strict=True))
