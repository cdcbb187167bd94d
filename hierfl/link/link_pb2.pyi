from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Entry(_message.Message):
    __slots__ = ("name", "token", "subtree", "protocol", "release")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    SUBTREE_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    name: str
    token: str
    subtree: str
    protocol: int
    release: str
    def __init__(self, name: _Optional[str] = ..., token: _Optional[str] = ..., subtree: _Optional[str] = ..., protocol: _Optional[int] = ..., release: _Optional[str] = ...) -> None: ...

class Place(_message.Message):
    __slots__ = ("config", "name", "protocol", "release")
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    config: str
    name: str
    protocol: int
    release: str
    def __init__(self, config: _Optional[str] = ..., name: _Optional[str] = ..., protocol: _Optional[int] = ..., release: _Optional[str] = ...) -> None: ...

class EnrolRequest(_message.Message):
    __slots__ = ("hello", "facts", "progress", "sits_out", "key", "figures", "sum", "remarks", "marks", "class_shares")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    FACTS_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    SITS_OUT_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    FIGURES_FIELD_NUMBER: _ClassVar[int]
    SUM_FIELD_NUMBER: _ClassVar[int]
    REMARKS_FIELD_NUMBER: _ClassVar[int]
    MARKS_FIELD_NUMBER: _ClassVar[int]
    CLASS_SHARES_FIELD_NUMBER: _ClassVar[int]
    hello: Hello
    facts: bytes
    progress: _containers.RepeatedScalarFieldContainer[bytes]
    sits_out: str
    key: SignedKey
    figures: bytes
    sum: bytes
    remarks: _containers.RepeatedScalarFieldContainer[str]
    marks: _containers.RepeatedScalarFieldContainer[bytes]
    class_shares: bytes
    def __init__(self, hello: _Optional[_Union[Hello, _Mapping]] = ..., facts: _Optional[bytes] = ..., progress: _Optional[_Iterable[bytes]] = ..., sits_out: _Optional[str] = ..., key: _Optional[_Union[SignedKey, _Mapping]] = ..., figures: _Optional[bytes] = ..., sum: _Optional[bytes] = ..., remarks: _Optional[_Iterable[str]] = ..., marks: _Optional[_Iterable[bytes]] = ..., class_shares: _Optional[bytes] = ...) -> None: ...

class Sum(_message.Message):
    __slots__ = ("id", "voters", "keys", "facts", "class_part")
    ID_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    FACTS_FIELD_NUMBER: _ClassVar[int]
    CLASS_PART_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    voters: bytes
    keys: _containers.RepeatedCompositeFieldContainer[SignedKey]
    facts: bytes
    class_part: int
    def __init__(self, id: _Optional[bytes] = ..., voters: _Optional[bytes] = ..., keys: _Optional[_Iterable[_Union[SignedKey, _Mapping]]] = ..., facts: _Optional[bytes] = ..., class_part: _Optional[int] = ...) -> None: ...

class Waiting(_message.Message):
    __slots__ = ("hello", "rows", "nodes", "hangs_up")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    HANGS_UP_FIELD_NUMBER: _ClassVar[int]
    hello: Hello
    rows: int
    nodes: _containers.RepeatedScalarFieldContainer[str]
    hangs_up: bool
    def __init__(self, hello: _Optional[_Union[Hello, _Mapping]] = ..., rows: _Optional[int] = ..., nodes: _Optional[_Iterable[str]] = ..., hangs_up: _Optional[bool] = ...) -> None: ...

class Go(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class NextRun(_message.Message):
    __slots__ = ("seconds_left", "keeps_place")
    SECONDS_LEFT_FIELD_NUMBER: _ClassVar[int]
    KEEPS_PLACE_FIELD_NUMBER: _ClassVar[int]
    seconds_left: float
    keeps_place: bool
    def __init__(self, seconds_left: _Optional[float] = ..., keeps_place: _Optional[bool] = ...) -> None: ...

class ModelRequest(_message.Message):
    __slots__ = ("hello", "sha256")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    hello: Hello
    sha256: str
    def __init__(self, hello: _Optional[_Union[Hello, _Mapping]] = ..., sha256: _Optional[str] = ...) -> None: ...

class ModelPart(_message.Message):
    __slots__ = ("file", "data")
    FILE_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    file: str
    data: bytes
    def __init__(self, file: _Optional[str] = ..., data: _Optional[bytes] = ...) -> None: ...

class EnrolReply(_message.Message):
    __slots__ = ("facts", "goodbye", "sum", "common", "key")
    FACTS_FIELD_NUMBER: _ClassVar[int]
    GOODBYE_FIELD_NUMBER: _ClassVar[int]
    SUM_FIELD_NUMBER: _ClassVar[int]
    COMMON_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    facts: bytes
    goodbye: Goodbye
    sum: Sum
    common: str
    key: bytes
    def __init__(self, facts: _Optional[bytes] = ..., goodbye: _Optional[_Union[Goodbye, _Mapping]] = ..., sum: _Optional[_Union[Sum, _Mapping]] = ..., common: _Optional[str] = ..., key: _Optional[bytes] = ...) -> None: ...

class Tunnelled(_message.Message):
    __slots__ = ("config", "run", "frame", "over", "token", "name", "facts", "payloads")
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    FRAME_FIELD_NUMBER: _ClassVar[int]
    OVER_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    FACTS_FIELD_NUMBER: _ClassVar[int]
    PAYLOADS_FIELD_NUMBER: _ClassVar[int]
    config: str
    run: str
    frame: bytes
    over: bool
    token: str
    name: str
    facts: bytes
    payloads: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, config: _Optional[str] = ..., run: _Optional[str] = ..., frame: _Optional[bytes] = ..., over: _Optional[bool] = ..., token: _Optional[str] = ..., name: _Optional[str] = ..., facts: _Optional[bytes] = ..., payloads: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Bundle(_message.Message):
    __slots__ = ("parts",)
    PARTS_FIELD_NUMBER: _ClassVar[int]
    parts: _containers.RepeatedCompositeFieldContainer[Part]
    def __init__(self, parts: _Optional[_Iterable[_Union[Part, _Mapping]]] = ...) -> None: ...

class Part(_message.Message):
    __slots__ = ("streams", "message", "end", "certificate", "signature", "ballots")
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    BALLOTS_FIELD_NUMBER: _ClassVar[int]
    streams: _containers.RepeatedScalarFieldContainer[int]
    message: bytes
    end: bool
    certificate: bytes
    signature: bytes
    ballots: BallotSum
    def __init__(self, streams: _Optional[_Iterable[int]] = ..., message: _Optional[bytes] = ..., end: _Optional[bool] = ..., certificate: _Optional[bytes] = ..., signature: _Optional[bytes] = ..., ballots: _Optional[_Union[BallotSum, _Mapping]] = ...) -> None: ...

class BallotSum(_message.Message):
    __slots__ = ("round", "step", "planes", "losses", "payload", "size", "usage", "compute_us")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    PLANES_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    COMPUTE_US_FIELD_NUMBER: _ClassVar[int]
    round: int
    step: int
    planes: bytes
    losses: _containers.RepeatedScalarFieldContainer[float]
    payload: int
    size: int
    usage: Usage
    compute_us: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, round: _Optional[int] = ..., step: _Optional[int] = ..., planes: _Optional[bytes] = ..., losses: _Optional[_Iterable[float]] = ..., payload: _Optional[int] = ..., size: _Optional[int] = ..., usage: _Optional[_Union[Usage, _Mapping]] = ..., compute_us: _Optional[_Iterable[int]] = ...) -> None: ...

class Frame(_message.Message):
    __slots__ = ("hello", "welcome", "message", "progress", "goodbye", "step_request", "ballot", "out_of_sync", "failure", "long_message", "deflated", "usage_below", "network", "usage", "padding", "is_pushed", "has_private_strategy", "strategy")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    WELCOME_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    GOODBYE_FIELD_NUMBER: _ClassVar[int]
    STEP_REQUEST_FIELD_NUMBER: _ClassVar[int]
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    OUT_OF_SYNC_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    LONG_MESSAGE_FIELD_NUMBER: _ClassVar[int]
    DEFLATED_FIELD_NUMBER: _ClassVar[int]
    USAGE_BELOW_FIELD_NUMBER: _ClassVar[int]
    NETWORK_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    PADDING_FIELD_NUMBER: _ClassVar[int]
    IS_PUSHED_FIELD_NUMBER: _ClassVar[int]
    HAS_PRIVATE_STRATEGY_FIELD_NUMBER: _ClassVar[int]
    STRATEGY_FIELD_NUMBER: _ClassVar[int]
    hello: Hello
    welcome: Welcome
    message: bytes
    progress: bytes
    goodbye: Goodbye
    step_request: StepRequest
    ballot: Ballot
    out_of_sync: OutOfSync
    failure: Failure
    long_message: LongMessage
    deflated: bytes
    usage_below: UsageBelow
    network: NetworkUse
    usage: Usage
    padding: bytes
    is_pushed: bool
    has_private_strategy: bool
    strategy: StrategyTraits
    def __init__(self, hello: _Optional[_Union[Hello, _Mapping]] = ..., welcome: _Optional[_Union[Welcome, _Mapping]] = ..., message: _Optional[bytes] = ..., progress: _Optional[bytes] = ..., goodbye: _Optional[_Union[Goodbye, _Mapping]] = ..., step_request: _Optional[_Union[StepRequest, _Mapping]] = ..., ballot: _Optional[_Union[Ballot, _Mapping]] = ..., out_of_sync: _Optional[_Union[OutOfSync, _Mapping]] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ..., long_message: _Optional[_Union[LongMessage, _Mapping]] = ..., deflated: _Optional[bytes] = ..., usage_below: _Optional[_Union[UsageBelow, _Mapping]] = ..., network: _Optional[_Union[NetworkUse, _Mapping]] = ..., usage: _Optional[_Union[Usage, _Mapping]] = ..., padding: _Optional[bytes] = ..., is_pushed: _Optional[bool] = ..., has_private_strategy: _Optional[bool] = ..., strategy: _Optional[_Union[StrategyTraits, _Mapping]] = ...) -> None: ...

class NetworkUse(_message.Message):
    __slots__ = ("counts", "is_partial")
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    IS_PARTIAL_FIELD_NUMBER: _ClassVar[int]
    counts: _containers.RepeatedScalarFieldContainer[int]
    is_partial: bool
    def __init__(self, counts: _Optional[_Iterable[int]] = ..., is_partial: _Optional[bool] = ...) -> None: ...

class Usage(_message.Message):
    __slots__ = ("compute_s", "held_s", "cpu_s", "memory", "celsius", "throttled", "watts", "core_watts", "shares_process", "step_s")
    COMPUTE_S_FIELD_NUMBER: _ClassVar[int]
    HELD_S_FIELD_NUMBER: _ClassVar[int]
    CPU_S_FIELD_NUMBER: _ClassVar[int]
    MEMORY_FIELD_NUMBER: _ClassVar[int]
    CELSIUS_FIELD_NUMBER: _ClassVar[int]
    THROTTLED_FIELD_NUMBER: _ClassVar[int]
    WATTS_FIELD_NUMBER: _ClassVar[int]
    CORE_WATTS_FIELD_NUMBER: _ClassVar[int]
    SHARES_PROCESS_FIELD_NUMBER: _ClassVar[int]
    STEP_S_FIELD_NUMBER: _ClassVar[int]
    compute_s: float
    held_s: float
    cpu_s: float
    memory: int
    celsius: float
    throttled: str
    watts: float
    core_watts: float
    shares_process: bool
    step_s: float
    def __init__(self, compute_s: _Optional[float] = ..., held_s: _Optional[float] = ..., cpu_s: _Optional[float] = ..., memory: _Optional[int] = ..., celsius: _Optional[float] = ..., throttled: _Optional[str] = ..., watts: _Optional[float] = ..., core_watts: _Optional[float] = ..., shares_process: _Optional[bool] = ..., step_s: _Optional[float] = ...) -> None: ...

class UsageBelow(_message.Message):
    __slots__ = ("nodes",)
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[NodeUsage]
    def __init__(self, nodes: _Optional[_Iterable[_Union[NodeUsage, _Mapping]]] = ...) -> None: ...

class NodeUsage(_message.Message):
    __slots__ = ("name", "parent", "usage", "transfer_s", "unexplained_s", "bytes_up", "bytes_down", "shares_connection", "vote_steps", "vote_bytes", "vote_wait_us")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARENT_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    TRANSFER_S_FIELD_NUMBER: _ClassVar[int]
    UNEXPLAINED_S_FIELD_NUMBER: _ClassVar[int]
    BYTES_UP_FIELD_NUMBER: _ClassVar[int]
    BYTES_DOWN_FIELD_NUMBER: _ClassVar[int]
    SHARES_CONNECTION_FIELD_NUMBER: _ClassVar[int]
    VOTE_STEPS_FIELD_NUMBER: _ClassVar[int]
    VOTE_BYTES_FIELD_NUMBER: _ClassVar[int]
    VOTE_WAIT_US_FIELD_NUMBER: _ClassVar[int]
    name: str
    parent: str
    usage: Usage
    transfer_s: float
    unexplained_s: float
    bytes_up: int
    bytes_down: int
    shares_connection: bool
    vote_steps: int
    vote_bytes: int
    vote_wait_us: int
    def __init__(self, name: _Optional[str] = ..., parent: _Optional[str] = ..., usage: _Optional[_Union[Usage, _Mapping]] = ..., transfer_s: _Optional[float] = ..., unexplained_s: _Optional[float] = ..., bytes_up: _Optional[int] = ..., bytes_down: _Optional[int] = ..., shares_connection: _Optional[bool] = ..., vote_steps: _Optional[int] = ..., vote_bytes: _Optional[int] = ..., vote_wait_us: _Optional[int] = ...) -> None: ...

class LongMessage(_message.Message):
    __slots__ = ("message", "sizes")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    SIZES_FIELD_NUMBER: _ClassVar[int]
    message: bytes
    sizes: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, message: _Optional[bytes] = ..., sizes: _Optional[_Iterable[int]] = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("name", "protocol", "run", "model", "plan", "instance", "round", "applied", "token", "federation", "common", "inflates", "failed_attempts", "repeated_model_at", "other_model_at", "learned_ping_s", "may_vote", "release")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    FEDERATION_FIELD_NUMBER: _ClassVar[int]
    COMMON_FIELD_NUMBER: _ClassVar[int]
    INFLATES_FIELD_NUMBER: _ClassVar[int]
    FAILED_ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    REPEATED_MODEL_AT_FIELD_NUMBER: _ClassVar[int]
    OTHER_MODEL_AT_FIELD_NUMBER: _ClassVar[int]
    LEARNED_PING_S_FIELD_NUMBER: _ClassVar[int]
    MAY_VOTE_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    name: str
    protocol: int
    run: str
    model: str
    plan: str
    instance: str
    round: int
    applied: int
    token: str
    federation: str
    common: str
    inflates: bool
    failed_attempts: int
    repeated_model_at: str
    other_model_at: str
    learned_ping_s: float
    may_vote: bool
    release: str
    def __init__(self, name: _Optional[str] = ..., protocol: _Optional[int] = ..., run: _Optional[str] = ..., model: _Optional[str] = ..., plan: _Optional[str] = ..., instance: _Optional[str] = ..., round: _Optional[int] = ..., applied: _Optional[int] = ..., token: _Optional[str] = ..., federation: _Optional[str] = ..., common: _Optional[str] = ..., inflates: _Optional[bool] = ..., failed_attempts: _Optional[int] = ..., repeated_model_at: _Optional[str] = ..., other_model_at: _Optional[str] = ..., learned_ping_s: _Optional[float] = ..., may_vote: _Optional[bool] = ..., release: _Optional[str] = ...) -> None: ...

class Welcome(_message.Message):
    __slots__ = ("run", "node_id", "model", "max_frame", "common", "inflates", "asks_usage", "holds_votes")
    RUN_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    MAX_FRAME_FIELD_NUMBER: _ClassVar[int]
    COMMON_FIELD_NUMBER: _ClassVar[int]
    INFLATES_FIELD_NUMBER: _ClassVar[int]
    ASKS_USAGE_FIELD_NUMBER: _ClassVar[int]
    HOLDS_VOTES_FIELD_NUMBER: _ClassVar[int]
    run: str
    node_id: int
    model: str
    max_frame: int
    common: str
    inflates: bool
    asks_usage: bool
    holds_votes: bool
    def __init__(self, run: _Optional[str] = ..., node_id: _Optional[int] = ..., model: _Optional[str] = ..., max_frame: _Optional[int] = ..., common: _Optional[str] = ..., inflates: _Optional[bool] = ..., asks_usage: _Optional[bool] = ..., holds_votes: _Optional[bool] = ...) -> None: ...

class Verdict(_message.Message):
    __slots__ = ("code", "reason", "time", "padding", "common")
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    PADDING_FIELD_NUMBER: _ClassVar[int]
    COMMON_FIELD_NUMBER: _ClassVar[int]
    code: Goodbye.Code
    reason: str
    time: float
    padding: bytes
    common: str
    def __init__(self, code: _Optional[_Union[Goodbye.Code, str]] = ..., reason: _Optional[str] = ..., time: _Optional[float] = ..., padding: _Optional[bytes] = ..., common: _Optional[str] = ...) -> None: ...

class Goodbye(_message.Message):
    __slots__ = ("code", "reason", "best")
    class Code(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNSPECIFIED: _ClassVar[Goodbye.Code]
        DONE: _ClassVar[Goodbye.Code]
        REFUSED: _ClassVar[Goodbye.Code]
        BUSY: _ClassVar[Goodbye.Code]
        FAILED: _ClassVar[Goodbye.Code]
        BREACH: _ClassVar[Goodbye.Code]
    UNSPECIFIED: Goodbye.Code
    DONE: Goodbye.Code
    REFUSED: Goodbye.Code
    BUSY: Goodbye.Code
    FAILED: Goodbye.Code
    BREACH: Goodbye.Code
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    code: Goodbye.Code
    reason: str
    best: int
    def __init__(self, code: _Optional[_Union[Goodbye.Code, str]] = ..., reason: _Optional[str] = ..., best: _Optional[int] = ...) -> None: ...

class StepRequest(_message.Message):
    __slots__ = ("round", "step", "after", "decisions", "examples", "devices", "opening", "most_examples", "voters", "keys", "optimizer", "answered_steps")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    DECISIONS_FIELD_NUMBER: _ClassVar[int]
    EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    DEVICES_FIELD_NUMBER: _ClassVar[int]
    OPENING_FIELD_NUMBER: _ClassVar[int]
    MOST_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    OPTIMIZER_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_STEPS_FIELD_NUMBER: _ClassVar[int]
    round: int
    step: int
    after: int
    decisions: _containers.RepeatedScalarFieldContainer[bytes]
    examples: int
    devices: int
    opening: bytes
    most_examples: int
    voters: bytes
    keys: _containers.RepeatedCompositeFieldContainer[SignedKey]
    optimizer: OptimizerDecision
    answered_steps: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, round: _Optional[int] = ..., step: _Optional[int] = ..., after: _Optional[int] = ..., decisions: _Optional[_Iterable[bytes]] = ..., examples: _Optional[int] = ..., devices: _Optional[int] = ..., opening: _Optional[bytes] = ..., most_examples: _Optional[int] = ..., voters: _Optional[bytes] = ..., keys: _Optional[_Iterable[_Union[SignedKey, _Mapping]]] = ..., optimizer: _Optional[_Union[OptimizerDecision, _Mapping]] = ..., answered_steps: _Optional[_Iterable[int]] = ...) -> None: ...

class OptimizerBallot(_message.Message):
    __slots__ = ("ticket", "number", "rule", "layout", "checksum", "tensors", "weight", "is_last", "departure")
    TICKET_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    RULE_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    TENSORS_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    IS_LAST_FIELD_NUMBER: _ClassVar[int]
    DEPARTURE_FIELD_NUMBER: _ClassVar[int]
    ticket: int
    number: int
    rule: str
    layout: str
    checksum: int
    tensors: _containers.RepeatedScalarFieldContainer[bytes]
    weight: float
    is_last: bool
    departure: OptimizerDeparture
    def __init__(self, ticket: _Optional[int] = ..., number: _Optional[int] = ..., rule: _Optional[str] = ..., layout: _Optional[str] = ..., checksum: _Optional[int] = ..., tensors: _Optional[_Iterable[bytes]] = ..., weight: _Optional[float] = ..., is_last: _Optional[bool] = ..., departure: _Optional[_Union[OptimizerDeparture, _Mapping]] = ...) -> None: ...

class OptimizerDeparture(_message.Message):
    __slots__ = ("findings", "steps", "weight", "has_rounded")
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    HAS_ROUNDED_FIELD_NUMBER: _ClassVar[int]
    findings: _containers.RepeatedScalarFieldContainer[str]
    steps: int
    weight: float
    has_rounded: bool
    def __init__(self, findings: _Optional[_Iterable[str]] = ..., steps: _Optional[int] = ..., weight: _Optional[float] = ..., has_rounded: _Optional[bool] = ...) -> None: ...

class StrategyTraits(_message.Message):
    __slots__ = ("weight_key", "per_model")
    WEIGHT_KEY_FIELD_NUMBER: _ClassVar[int]
    PER_MODEL_FIELD_NUMBER: _ClassVar[int]
    weight_key: str
    per_model: str
    def __init__(self, weight_key: _Optional[str] = ..., per_model: _Optional[str] = ...) -> None: ...

class OptimizerDecision(_message.Message):
    __slots__ = ("ticket", "voters", "position", "notice")
    TICKET_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    NOTICE_FIELD_NUMBER: _ClassVar[int]
    ticket: int
    voters: int
    position: int
    notice: str
    def __init__(self, ticket: _Optional[int] = ..., voters: _Optional[int] = ..., position: _Optional[int] = ..., notice: _Optional[str] = ...) -> None: ...

class SignedKey(_message.Message):
    __slots__ = ("key", "signature", "certificate")
    KEY_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    signature: bytes
    certificate: bytes
    def __init__(self, key: _Optional[bytes] = ..., signature: _Optional[bytes] = ..., certificate: _Optional[bytes] = ...) -> None: ...

class Ballot(_message.Message):
    __slots__ = ("round", "step", "ballot", "loss", "abstains", "buffers", "key", "voters", "quantities", "optimizer")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    ABSTAINS_FIELD_NUMBER: _ClassVar[int]
    BUFFERS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    QUANTITIES_FIELD_NUMBER: _ClassVar[int]
    OPTIMIZER_FIELD_NUMBER: _ClassVar[int]
    round: int
    step: int
    ballot: bytes
    loss: float
    abstains: str
    buffers: bytes
    key: SignedKey
    voters: bytes
    quantities: str
    optimizer: OptimizerBallot
    def __init__(self, round: _Optional[int] = ..., step: _Optional[int] = ..., ballot: _Optional[bytes] = ..., loss: _Optional[float] = ..., abstains: _Optional[str] = ..., buffers: _Optional[bytes] = ..., key: _Optional[_Union[SignedKey, _Mapping]] = ..., voters: _Optional[bytes] = ..., quantities: _Optional[str] = ..., optimizer: _Optional[_Union[OptimizerBallot, _Mapping]] = ...) -> None: ...

class OutOfSync(_message.Message):
    __slots__ = ("round", "applied")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    round: int
    applied: int
    def __init__(self, round: _Optional[int] = ..., applied: _Optional[int] = ...) -> None: ...

class Failure(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...
