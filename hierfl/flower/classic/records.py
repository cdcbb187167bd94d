"""Translates between the classic protocol and the records of Flower's older interface.

The kinds of instructions and of results have the names of the corresponding message types.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from hierfl.errors import PayloadError
from hierfl.flower.classic import classic_pb2 as pb
from hierfl.flower.older_messages import NO_ARRAYS_KEY, OLDER_WEIGHT_KEY
from hierfl.link.frames import MAX_PAYLOADS
from hierfl.quoting import escape_surrogates

JOIN_METHOD = "/flwr.proto.FlowerService/Join"

RECORD_STEMS = {
    "get_properties": "getproperties",
    "get_parameters": "getparameters",
    "train": "fit",
    "evaluate": "evaluate",
}
"""By message type, in the order of the status codes, how the names of its records begin."""

_VALUE_FIELDS = {bool: "flag", int: "integer", float: "real", str: "text", bytes: "data"}


def encode_instruction(kind: str, content: RecordDict) -> bytes:
    """Return the instruction for a request of a message type; else raise PayloadError."""
    stem = f"{RECORD_STEMS.get(kind)}ins"
    if f"{stem}.config" not in content:
        raise PayloadError(f"an unchanged Flower client cannot answer this message of type {kind}")
    instruction = pb.Instruction()
    body = getattr(instruction, kind)
    body.SetInParent()
    if kind in ("train", "evaluate"):
        _write_model(content.array_records[f"{stem}.parameters"], body.model)
    _write_entries(content.config_records[f"{stem}.config"], body.config)
    return instruction.SerializeToString()


def read_instruction(instruction: pb.Instruction) -> tuple[str, RecordDict]:
    """Return the message type and the content of an instruction; else raise PayloadError."""
    kind = instruction.WhichOneof("kind") or ""
    if kind not in RECORD_STEMS:
        raise PayloadError("an instruction of an unknown kind")
    body = getattr(instruction, kind)
    stem = f"{RECORD_STEMS[kind]}ins"
    content = RecordDict()
    if kind in ("train", "evaluate"):
        content[f"{stem}.parameters"] = _read_model(body.model)
    content[f"{stem}.config"] = _read_entries(body.config)
    return kind, content


def encode_result(kind: str, content: RecordDict) -> bytes:
    """Return the result for a reply of a message type; other records are left out."""
    stem = f"{RECORD_STEMS[kind]}res"
    records: dict[str, Any] = {
        name.removeprefix(f"{stem}."): record for name, record in content.items()
    }
    result = pb.Result()
    body = getattr(result, kind)
    body.status.code = records["status"]["code"]
    body.status.text = records["status"]["message"]
    if "parameters" in records:
        _write_model(records["parameters"], body.model)
    if "loss" in records:
        body.loss = records["loss"]["loss"]
    if "num_examples" in records:
        body.examples = records["num_examples"][OLDER_WEIGHT_KEY]
    for name in records.keys() & {"metrics", "properties"}:
        _write_entries(records[name], getattr(body, name))
    return result.SerializeToString()


def encode_failure(kind: str, reason: str) -> bytes:
    """Return a result that the server counts as a failure."""
    result = pb.Result()
    status = getattr(result, kind).status
    # "Not implemented" for this kind, since Flower reads an unknown code as a success.
    status.code = list(RECORD_STEMS).index(kind) + 1
    status.text = escape_surrogates(reason)
    return result.SerializeToString()


def read_result(kind: str, result: pb.Result) -> RecordDict:
    """Return the content of the result for a message type; else raise PayloadError."""
    if (found := result.WhichOneof("kind")) != kind:
        raise PayloadError(f"an unchanged Flower client has answered {kind} with {found}")
    body = getattr(result, kind)
    records: dict[str, Any] = {}
    if kind == "get_properties":
        records["properties"] = _read_entries(body.properties)
    if kind == "evaluate":
        records["loss"] = MetricRecord({"loss": body.loss})
    if kind in ("train", "evaluate"):
        records["metrics"] = _read_entries(body.metrics)
        records["num_examples"] = MetricRecord({OLDER_WEIGHT_KEY: body.examples})
    if kind in ("train", "get_parameters"):
        records["parameters"] = _read_model(body.model)
    records["status"] = ConfigRecord({"code": body.status.code, "message": body.status.text})
    return RecordDict(
        {f"{RECORD_STEMS[kind]}res.{name}": record for name, record in records.items()}
    )


def _write_model(record: ArrayRecord, model: pb.Model) -> None:
    model.arrays.extend(array.data for name, array in record.items() if name != NO_ARRAYS_KEY)
    model.format = next((array.stype for array in record.values()), "")


def _read_model(model: pb.Model) -> ArrayRecord:
    _check_count(len(model.arrays))
    arrays = {str(index): data for index, data in enumerate(model.arrays)} or {NO_ARRAYS_KEY: b""}
    return ArrayRecord({name: Array("", (), model.format, data) for name, data in arrays.items()})


def _write_entries(values: Mapping[str, Any], entries: Any) -> None:
    for key, value in values.items():
        field = next((name for kind, name in _VALUE_FIELDS.items() if isinstance(value, kind)), "")
        if not field:
            raise PayloadError(f"{key!r} is a list, which Flower's classic protocol cannot carry")
        if field == "integer" and value >= 2**63:
            field = "unsigned"
        setattr(entries.add(key=key).value, field, value)


def _read_entries(entries: Iterable[pb.Entry]) -> ConfigRecord:
    record = ConfigRecord()
    for count, entry in enumerate(entries, start=1):
        _check_count(count)
        if (field := entry.value.WhichOneof("kind")) is None:
            raise PayloadError("a metric or a setting has no value")
        record[entry.key] = getattr(entry.value, field)
    return record


def _check_count(count: int) -> None:
    if count > MAX_PAYLOADS:
        raise PayloadError(f"a message has more than {MAX_PAYLOADS:,} arrays or values")
