"""The sections `cloud` and `edges` of a topology."""

from __future__ import annotations

from typing import Annotated, Any, TypeGuard

from pydantic import (
    Field,
    SerializerFunctionWrapHandler,
    ValidationInfo,
    field_validator,
    model_serializer,
    model_validator,
)

from hierfl.config.sections import Uplink
from hierfl.config.types import (
    Address,
    ConfigSection,
    Int,
    NameWithOptions,
    NodeName,
    NodeNames,
    NonEmptyText,
)
from hierfl.config.validators import check_not_empty, make_validation_error
from hierfl.limits import MAX_EDGE_DEVICES

STRATEGY_KEY = "cloud.strategy"

ANY_DEVICE_COUNT = 100
"""The number of devices that `devices: any` stands for."""


def is_device_count(devices: Any) -> TypeGuard[int]:
    """Return whether the value of `devices` is a number of devices within the limit."""
    is_integer = isinstance(devices, int) and not isinstance(devices, bool)
    return is_integer and 1 <= devices <= MAX_EDGE_DEVICES


def make_device_names(parent: str, devices: int) -> tuple[str, ...]:
    """Return the names of an edge's devices if the topology has only their number."""
    return tuple(f"{parent}-{i}" for i in range(devices))


class Cloud(ConfigSection):
    """The root of the tree.

    Attributes:
        address: where the cloud listens; port 0: any free port.
        min_edges: how many edges suffice to begin and continue a run. All are still started; null:
            all are needed.
        least: `hierfl run` starts only this number of edges, the first ones; the others may join.
            Without `min_edges`, it is also the number that a run needs.
        strategy: the Flower strategy that aggregates the edges' models: one of
            `flwr.serverapp.strategy`, or your own, `module:class`; with options: `{FedAvgM:
            {server_momentum: 0.5}}`; null: their weighted mean. Only the cloud needs it.
    """

    address: Address = "127.0.0.1:0"
    min_edges: Annotated[Int, Field(ge=1)] | None = None
    least: Annotated[Int, Field(ge=1)] | None = None
    strategy: NameWithOptions | None = None


class Gateway(ConfigSection):
    """The gateway beside an edge, to which boards connect: microcontrollers and small Pis.

    Attributes:
        address: where the gateway listens for boards; port 0: any free port.
        devices: the edge's devices that are boards.
        serial: the serial port of each board that has no network: `{pico-1: /dev/ttyACM0}`.
        heap_kb: the free heap of a board, in kB, which the model must fit into; null: no limit.
    """

    address: Address = "127.0.0.1:0"
    devices: NodeNames
    serial: dict[NodeName, NonEmptyText] = Field(default_factory=dict)
    heap_kb: Annotated[Int, Field(ge=1)] | None = None


class Edge(ConfigSection):
    """An edge and its devices, or a region and its edges, which may be regions themselves.

    In the topology of a Flower app, an edge without `devices` is itself a device of the cloud.

    Attributes:
        name: unique in the tree.
        address: where the edge listens; port 0: any free port.
        devices: the names of the edge's devices, or their number, which gives NAME-0, NAME-1, ...;
            `any` stands for `devices: 100` and `least: 1`.
        capacity: the maximum number of devices that `hierfl assign` may give the edge; null: its
            current number.
        min_devices: how many devices suffice to begin and continue a run. All are still started;
            null: all are needed.
        min_edges: how many of a region's edges suffice to begin and continue a run. All are still
            started; null: all are needed.
        least: like `cloud.least`, for the devices of an edge or the edges of a region.
        edges: the edges of a region.
        rounds: the number of rounds that a region runs with its edges in each round of its parent.
        uplink: the codec with which a region reports its model's change; null: `rounding` with 4
            bits.
    """

    name: NodeName
    address: Address = "127.0.0.1:0"
    devices: tuple[NodeName, ...] = ()
    capacity: Annotated[Int, Field(ge=1)] | None = None
    min_devices: Annotated[Int, Field(ge=1)] | None = None
    min_edges: Annotated[Int, Field(ge=1)] | None = None
    least: Annotated[Int, Field(ge=1)] | None = None
    edges: tuple[Edge, ...] = ()
    rounds: Annotated[Int, Field(ge=1, le=1000)] = 1
    uplink: Uplink = Uplink()
    gateway: Gateway | None = None

    @property
    def is_device(self) -> bool:
        """Whether this entry has no children, which makes it a device of a Flower app."""
        return not (self.devices or self.edges)

    @model_validator(mode="before")
    @classmethod
    def _expand_any_devices(cls, given: Any) -> Any:
        if isinstance(given, dict) and given.get("devices") == "any":
            return {"least": 1, **given, "devices": ANY_DEVICE_COUNT}
        return given

    @field_validator("devices", mode="before")
    @classmethod
    def _expand_device_count(cls, devices: Any, info: ValidationInfo) -> Any:
        if isinstance(devices, (list, tuple)):
            return check_not_empty(tuple(devices))
        if not is_device_count(devices):
            raise make_validation_error(
                f"should be a list of names, a number from 1 to {MAX_EDGE_DEVICES}, or any"
            )
        return make_device_names(info.data.get("name", "device"), devices)

    @model_validator(mode="after")
    def _check_children_of_one_kind(self) -> Edge:
        if self.devices and self.edges:
            raise make_validation_error(
                "should have devices or edges, not both: give the devices an edge of their own in "
                f"edges, such as {{name: {self.name}-devices, devices: ...}}"
            )
        if self.min_devices and not self.devices:
            raise make_validation_error(
                "min_devices should not be set: it belongs to an edge with devices; a region has "
                "min_edges"
            )
        if self.min_edges and not self.edges:
            raise make_validation_error(
                "min_edges should not be set: it belongs to `cloud` or a region; an edge has "
                "min_devices"
            )
        if self.devices and (self.rounds, self.uplink) != (1, Uplink()):
            raise make_validation_error(
                "rounds and uplink should not be set: they belong to a region, which has edges"
            )
        return self

    @model_serializer(mode="wrap")
    def _serialize_relevant_keys(self, plain: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Omit a region's keys from an edge, and an edge's keys from a region."""
        device_keys = {"devices", "capacity"}
        omitted = {"edges", "rounds", "uplink"} if not self.edges else device_keys
        if self.is_device:
            omitted |= device_keys
        optional = ("min_devices", "min_edges", "least", "gateway")
        omitted |= {key for key in optional if not getattr(self, key)}
        return {key: value for key, value in plain(self).items() if key not in omitted}
