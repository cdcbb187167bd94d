from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Value(_message.Message):
    __slots__ = ("real", "unsigned", "integer", "flag", "text", "data")
    REAL_FIELD_NUMBER: _ClassVar[int]
    UNSIGNED_FIELD_NUMBER: _ClassVar[int]
    INTEGER_FIELD_NUMBER: _ClassVar[int]
    FLAG_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    real: float
    unsigned: int
    integer: int
    flag: bool
    text: str
    data: bytes
    def __init__(self, real: _Optional[float] = ..., unsigned: _Optional[int] = ..., integer: _Optional[int] = ..., flag: _Optional[bool] = ..., text: _Optional[str] = ..., data: _Optional[bytes] = ...) -> None: ...

class Entry(_message.Message):
    __slots__ = ("key", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: str
    value: Value
    def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[Value, _Mapping]] = ...) -> None: ...

class Model(_message.Message):
    __slots__ = ("arrays", "format")
    ARRAYS_FIELD_NUMBER: _ClassVar[int]
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    arrays: _containers.RepeatedScalarFieldContainer[bytes]
    format: str
    def __init__(self, arrays: _Optional[_Iterable[bytes]] = ..., format: _Optional[str] = ...) -> None: ...

class Status(_message.Message):
    __slots__ = ("code", "text")
    CODE_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    code: int
    text: str
    def __init__(self, code: _Optional[int] = ..., text: _Optional[str] = ...) -> None: ...

class Instruction(_message.Message):
    __slots__ = ("leave", "get_properties", "get_parameters", "train", "evaluate")
    class Leave(_message.Message):
        __slots__ = ("return_after_s",)
        RETURN_AFTER_S_FIELD_NUMBER: _ClassVar[int]
        return_after_s: int
        def __init__(self, return_after_s: _Optional[int] = ...) -> None: ...
    class Query(_message.Message):
        __slots__ = ("config",)
        CONFIG_FIELD_NUMBER: _ClassVar[int]
        config: _containers.RepeatedCompositeFieldContainer[Entry]
        def __init__(self, config: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ...) -> None: ...
    class Work(_message.Message):
        __slots__ = ("model", "config")
        MODEL_FIELD_NUMBER: _ClassVar[int]
        CONFIG_FIELD_NUMBER: _ClassVar[int]
        model: Model
        config: _containers.RepeatedCompositeFieldContainer[Entry]
        def __init__(self, model: _Optional[_Union[Model, _Mapping]] = ..., config: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ...) -> None: ...
    LEAVE_FIELD_NUMBER: _ClassVar[int]
    GET_PROPERTIES_FIELD_NUMBER: _ClassVar[int]
    GET_PARAMETERS_FIELD_NUMBER: _ClassVar[int]
    TRAIN_FIELD_NUMBER: _ClassVar[int]
    EVALUATE_FIELD_NUMBER: _ClassVar[int]
    leave: Instruction.Leave
    get_properties: Instruction.Query
    get_parameters: Instruction.Query
    train: Instruction.Work
    evaluate: Instruction.Work
    def __init__(self, leave: _Optional[_Union[Instruction.Leave, _Mapping]] = ..., get_properties: _Optional[_Union[Instruction.Query, _Mapping]] = ..., get_parameters: _Optional[_Union[Instruction.Query, _Mapping]] = ..., train: _Optional[_Union[Instruction.Work, _Mapping]] = ..., evaluate: _Optional[_Union[Instruction.Work, _Mapping]] = ...) -> None: ...

class Result(_message.Message):
    __slots__ = ("leave", "get_properties", "get_parameters", "train", "evaluate")
    class Left(_message.Message):
        __slots__ = ("reason",)
        REASON_FIELD_NUMBER: _ClassVar[int]
        reason: int
        def __init__(self, reason: _Optional[int] = ...) -> None: ...
    class Properties(_message.Message):
        __slots__ = ("status", "properties")
        STATUS_FIELD_NUMBER: _ClassVar[int]
        PROPERTIES_FIELD_NUMBER: _ClassVar[int]
        status: Status
        properties: _containers.RepeatedCompositeFieldContainer[Entry]
        def __init__(self, status: _Optional[_Union[Status, _Mapping]] = ..., properties: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ...) -> None: ...
    class Parameters(_message.Message):
        __slots__ = ("status", "model")
        STATUS_FIELD_NUMBER: _ClassVar[int]
        MODEL_FIELD_NUMBER: _ClassVar[int]
        status: Status
        model: Model
        def __init__(self, status: _Optional[_Union[Status, _Mapping]] = ..., model: _Optional[_Union[Model, _Mapping]] = ...) -> None: ...
    class Training(_message.Message):
        __slots__ = ("status", "model", "examples", "metrics")
        STATUS_FIELD_NUMBER: _ClassVar[int]
        MODEL_FIELD_NUMBER: _ClassVar[int]
        EXAMPLES_FIELD_NUMBER: _ClassVar[int]
        METRICS_FIELD_NUMBER: _ClassVar[int]
        status: Status
        model: Model
        examples: int
        metrics: _containers.RepeatedCompositeFieldContainer[Entry]
        def __init__(self, status: _Optional[_Union[Status, _Mapping]] = ..., model: _Optional[_Union[Model, _Mapping]] = ..., examples: _Optional[int] = ..., metrics: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ...) -> None: ...
    class Evaluation(_message.Message):
        __slots__ = ("status", "loss", "examples", "metrics")
        STATUS_FIELD_NUMBER: _ClassVar[int]
        LOSS_FIELD_NUMBER: _ClassVar[int]
        EXAMPLES_FIELD_NUMBER: _ClassVar[int]
        METRICS_FIELD_NUMBER: _ClassVar[int]
        status: Status
        loss: float
        examples: int
        metrics: _containers.RepeatedCompositeFieldContainer[Entry]
        def __init__(self, status: _Optional[_Union[Status, _Mapping]] = ..., loss: _Optional[float] = ..., examples: _Optional[int] = ..., metrics: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ...) -> None: ...
    LEAVE_FIELD_NUMBER: _ClassVar[int]
    GET_PROPERTIES_FIELD_NUMBER: _ClassVar[int]
    GET_PARAMETERS_FIELD_NUMBER: _ClassVar[int]
    TRAIN_FIELD_NUMBER: _ClassVar[int]
    EVALUATE_FIELD_NUMBER: _ClassVar[int]
    leave: Result.Left
    get_properties: Result.Properties
    get_parameters: Result.Parameters
    train: Result.Training
    evaluate: Result.Evaluation
    def __init__(self, leave: _Optional[_Union[Result.Left, _Mapping]] = ..., get_properties: _Optional[_Union[Result.Properties, _Mapping]] = ..., get_parameters: _Optional[_Union[Result.Parameters, _Mapping]] = ..., train: _Optional[_Union[Result.Training, _Mapping]] = ..., evaluate: _Optional[_Union[Result.Evaluation, _Mapping]] = ...) -> None: ...
