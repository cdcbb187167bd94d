"""The classic protocol's messages, against bytes that Flower 1.0.0 has written."""

import pytest
from flwr import common as fl
from flwr.app import ConfigRecord, RecordDict
from flwr.compat.common import recorddict_compat as compat

from hierfl.errors import PayloadError
from hierfl.flower.classic import classic_pb2 as pb
from hierfl.flower.classic import records

MODEL = fl.Parameters([b"ab", b""], "raw")
OK = fl.Status(fl.Code.OK, "Success")
LACKING = fl.Status(fl.Code.GET_PROPERTIES_NOT_IMPLEMENTED, "no")
CONFIG = {"b": True, "f": 0.5, "i": -3, "s": "x", "y": b"z"}

INSTRUCTIONS = {
    "train": (
        compat.fitins_to_recorddict(fl.FitIns(MODEL, CONFIG), True),
        "22430a0b0a0261620a00120372617712070a016212026801120e0a0166120909000000000000e03f"
        "12070a01691202400512080a0173120372017812080a017912037a017a",
    ),
    "evaluate": (
        compat.evaluateins_to_recorddict(fl.EvaluateIns(fl.Parameters([], "raw"), {}), True),
        "2a070a051203726177",
    ),
    "get_parameters": (compat.getparametersins_to_recorddict(fl.GetParametersIns({})), "1a00"),
    "get_properties": (
        compat.getpropertiesins_to_recorddict(fl.GetPropertiesIns({"i": 0})),
        "12090a070a016912024000",
    ),
}
RESULTS = {
    "train": (
        compat.fitres_to_recorddict(fl.FitRes(OK, MODEL, 7, {"f": 0.5}), True),
        "222a0a09120753756363657373120b0a0261620a0012037261771807220e0a0166120909000000000000e03f",
    ),
    "evaluate": (
        compat.evaluateres_to_recorddict(fl.EvaluateRes(OK, 0.25, 7, {"i": 1})),
        "2a1b0a09120753756363657373150000803e180722070a016912024002",
    ),
    "get_parameters": (
        compat.getparametersres_to_recorddict(fl.GetParametersRes(OK, MODEL), True),
        "1a180a09120753756363657373120b0a0261620a001203726177",
    ),
    "get_properties": (
        compat.getpropertiesres_to_recorddict(fl.GetPropertiesRes(LACKING, {})),
        "12080a06080112026e6f",
    ),
}


@pytest.mark.parametrize("kind", INSTRUCTIONS)
def test_an_instruction_has_flowers_bytes_and_records(kind):
    content, golden = INSTRUCTIONS[kind]
    assert records.encode_instruction(kind, content).hex() == golden
    parsed = pb.Instruction.FromString(bytes.fromhex(golden))
    assert records.read_instruction(parsed) == (kind, content)


@pytest.mark.parametrize("kind", RESULTS)
def test_a_result_has_flowers_bytes_and_records(kind):
    content, golden = RESULTS[kind]
    assert records.encode_result(kind, content).hex() == golden
    assert records.read_result(kind, pb.Result.FromString(bytes.fromhex(golden))) == content


def test_what_the_protocol_cannot_carry_is_refused_by_name():
    with pytest.raises(PayloadError, match="of type query"):
        records.encode_instruction("query", RecordDict())
    content = RecordDict({"getparametersins.config": ConfigRecord({"layers": [1, 2]})})
    with pytest.raises(PayloadError, match="'layers' is a list"):
        records.encode_instruction("get_parameters", content)
