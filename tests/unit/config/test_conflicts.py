"""The table of conflicts: each row is found and reported, and its remedy gives a valid topology."""

from __future__ import annotations

import shlex
from copy import deepcopy
from functools import cache

import pytest

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.base import Settings
from hierfl.algorithms.hier_signsgd import HierSignSGD
from hierfl.codecs import CODECS
from hierfl.config import features as f
from hierfl.config import load_config, read
from hierfl.config.conflicts import (
    ALL_CONFLICTS,
    ConflictError,
    describe_mode_remedy,
    find_conflicts,
    list_runtime_modes,
)
from hierfl.config.conflicts_page import build_conflicts_page
from hierfl.config.features import AlgorithmTrait, RunMode, UserCodeTrait
from hierfl.errors import ConfigError
from hierfl.learning.training.tasks import make_task
from hierfl.planning.plan import PLACEHOLDER_LAYOUT, resolve_config
from hierfl.planning.traits import find_class_traits, find_instance_traits
from hierfl.preflight.command_conflicts import load_with_all_conflicts
from tests.manual.pages import ROOT

# With a noise multiplier, the accountant is not imported.
BUDGET = "epsilon: 4, delta: 0.00001, noise_multiplier: 20"
OWN = "data.partition={kind: own}"
TABLES = "data.dataset={csv: {target: y}}"
EDGES = "{name: east, devices: 3}, {name: west, devices: 3}"
REGIONS = f"edges=[{EDGES}, {{name: r, edges: [{{name: a, devices: 3}}]}}]"
USER_CODE = "tests.unit.config.user_code"
BOARDS = ["model=mlp", TABLES, OWN, "edges.0.gateway={devices: [east-0]}"]
CSV_VALUES = {
    "max_gap": "4",
    "transitions": "true",
    "clock": "local",
    "target": "y",
    "files": "a.csv",
    "test": "b.csv",
    "delimiter": "';'",
    "decimal": "'.'",
    "encoding": "cp1252",
    "names": "[x, y]",
    "columns": "{east-0: {a: x}}",
    "missing_values": "[-999]",
    "missing_words": "keep",
    "na": "word",
    "brackets": "codes",
    "categories": "[x]",
    "series": "[station]",
    "dates": "day-first",
    "rotated": "true",
    "sheet": "first",
    "long": "{time: t, sensor: s, value: v, step: 1h}",
    "anomaly_label": "fault",
    "normal_labels": "[fine]",
    "filling": "causal",
}
CSV_WINDOWS = ["data.dataset.csv.encoding=null", "data.window=3"]

SETTINGS = {
    "`cloud.strategy`": ["cloud.strategy=FedMedian"],
    "`app`": ["app=some-app"],
    "`seed`": ["seed=2"],
    "`task`": ["task=regression"],
    "`model`": ["model=mlp"],
    "`start_from`": ["start_from=model.pt"],
    "`start_matching`": ["start_matching=position"],
    "`data`": ["data.validation=0.1"],
    "`loss`": ["loss.error=absolute"],
    "`evaluate`": ["evaluate.every=2"],
    "`adapt`": ["adapt=true"],
    "`device`": ["device=auto"],
    "`threads`": ["threads=auto"],
    "`algorithm`": ["algorithm.rounds=3"],
    "`weights`": ["weights=equal"],
    "`downlink`": ["downlink.codec=sign"],
    "`uplink`": ["uplink.codec=tally"],
    "`channel`": ["channel={kind: errors}"],
    "`overlap`": ["overlap.rounds=1"],
    "`faults`": ["faults.sign_flip=[east-0]"],
    "`privacy`": ["privacy={kind: secure-sum}"],
    "`report_loss`": ["report_loss=false"],
    "`personal`": ["personal=[head.*]"],
    "`watts`": ["watts={cloud: 2}"],
    "`radio_watts`": ["radio_watts={east: {send: 1}}"],
    "`meter`": ["meter={cloud: echo 1}"],
    "`hosts`": ["hosts={laptop: [east-0, east-1]}"],
    "`speeds`": ["speeds={east-0: 10ms}"],
    "`repeat`": ["repeat={every: 1h}"],
    "`failover`": ["failover={}"],
    "`mobility`": ["mobility={probability: 0.1}"],
    "`overlap.rounds`": ["overlap.rounds=1"],
    "`loss.balance`": ["loss.balance=true"],
    "`algorithm.round_time`": ["algorithm.round_time=1s"],
    "`quorum.late`": ["quorum={late: count, devices: 0.6}"],
    "`quorum.devices: 1`": ["quorum.devices=1"],
    "`quorum.wait_for_slow_devices`": ["quorum.wait_for_slow_devices=true"],
    "`algorithm.selection`": ["algorithm.selection=tests.truth.commuters:rest_one_device"],
    "`algorithm.clip`": ["algorithm.clip=1"],
    "`algorithm.batch_size` by device": ["algorithm.batch_size={'*': 8}"],
    "`speeds` with a time for each sample": ["speeds={'*': 1ms/sample}"],
    "`algorithm.adapt_lr`": ["algorithm.adapt_lr=true"],
    "`evaluate.false_alarms`": ["evaluate.false_alarms=0.01"],
    "`data.encoder`": ["data.encoder=some/encoder"],
    "`data.augment`": ["data.augment=[RandomHorizontalFlip]"],
    "`data.transforms`": ["data.transforms=[Grayscale]"],
    "`faults.label_flip`": ["faults.label_flip=[east-0]"],
    "a task other than `classification`": ["task=regression"],
    "a task other than `reconstruction`": [],
    f.EDGE_UPLINK.name: [REGIONS, "edges.2.uplink={codec: sign}"],
    f.RELAYING_EDGES.name: ["app={path: some-app, edge_mode: relay, edge_rounds: 2}"],
    f.EDGE_STRATEGY.name: ["app={path: some-app, edge_mode: relay, edge_rounds: 2}"],
    f.APP_VOTE.name: ["app={path: some-app}", "app.vote=true"],
    f.APP_WEIGHT_VOTES.name: ["app={path: some-app}", "app.votes_per_round=8"],
    f.SHARED_PROCESSES.name: ["hosts={laptop: [east-0, east-1]}"],
    f.APP_WITHOUT_EDGES.name: ["app=some-app", "edges=[{name: a}, {name: b}]"],
    f.MEMORY.name: ["runtime=memory"],
    f.PROCESSES.name: [],
    f.REGIONS.name: [REGIONS],
    f.LEAST.name: ["edges.0.least=3"],
    f.FOREIGN_EDGES.name: [REGIONS, "allowed_edges={a-0: [a, east]}"],
    f.MOBILITY_ALONE.name: ["mobility={probability: 0.1}"],
    f.OPTIONAL_NODES.name: ["cloud.min_edges=1"],
    f.SMALL_CLUSTER.name: ["edges.1.devices=2"],
    f.FEW_PARTICIPANTS.name: ["algorithm.participation=0.6"],
    f.EVALUATION_AT_CLOUD.name: ["evaluate.at=cloud"],
    f.EVALUATION_AT_DEVICES.name: ["evaluate.at=devices"],
    f.SINGLE_BALLOT_OPTIONS.name: ["algorithm={name: ef-lion, options: {aggregation: median}}"],
    f.WINDOW.name: [TABLES, "data.window=3", "data.horizon=2"],
    f.NO_TABLES.name: ["data.dataset=digits"],
    f.SOUND.name: ["data.dataset={sound: {}}"],
    f.RECORDINGS.name: ["data.dataset={sound: {}}"],
    f.SHARED_DATA.name: ["data.partition={kind: iid}"],
    f.NEW_ROWS_TRIGGER.name: ["repeat={when: {rows: 10}}"],
    f.AVERAGING_CHANNEL.name: ["channel={kind: analog}"],
    f.BALLOT_CHANNEL.name: ["channel={kind: errors}"],
    f.FSK_CHANNEL.name: ["channel={kind: fsk}"],
    f.COLLUSION.name: ["faults.colluding=[east-0]"],
    f.SECURE_SUM.name: ["privacy={kind: secure-sum}"],
    f.NOISE.name: [f"privacy={{{BUDGET}}}"],
    f.NOISE_WITHOUT_METRICS.name: [f"privacy={{{BUDGET}}}", "task=segmentation"],
    f.SHARED_NOISE.name: [f"privacy={{kind: secure-sum, {BUDGET}}}"],
    **{
        f"`data.dataset.csv.{key}`": [f"data.dataset.csv.{key}={value}"]
        for key, value in CSV_VALUES.items()
    },
    "`data.dataset.csv.class_from`": [*CSV_WINDOWS, "data.dataset.csv.class_from=folder"],
    "`data.dataset.csv.cycles`": [*CSV_WINDOWS, "data.dataset.csv.cycles=[day]"],
    "`data.dataset.csv.padding`": [
        *CSV_WINDOWS,
        "data.horizon=0",
        "data.dataset.csv.padding=first",
    ],
    "`data.horizon`": [*CSV_WINDOWS, "data.horizon=2"],
    "`data.homes`": ["data.homes={all: [east-0, east-1, east-2, west-0, west-1, west-2]}"],
    "`data.max_damaged_share`": ["data.max_damaged_share=0"],
    "`data.split`": ["data.split=latest"],
    "`data.standardize`": ["data.standardize=federation"],
    "`data.constant`": ["data.constant=exact"],
    "`algorithm.lr_factors`": ["algorithm.lr_factors={'3.*': 2}"],
    "`algorithm.largest_only`": ["algorithm.largest_only=true"],
    "`loss.error`": ["task=regression", "loss.error=absolute"],
    "`proxy`": ["proxy=http://proxy:3128"],
    "`links`": ["links.device.up=1mbit"],
    "`machines`": ["machines={east: 1}"],
    "a task other than `regression`": [],
    f.SHUFFLED_SPLIT.name: ["data.split=shuffled"],
    f.NEXT_TOKEN.name: ["task=next-token"],
    f.FORECASTER.name: ["model=forecaster"],
    f.STATISTICS_MODEL.name: ["model=statistics"],
    f.ONE_ROW_WINDOW.name: [TABLES, "data.window=1"],
    f.SINGLE_ROWS.name: [],
    f.NO_HORIZON.name: [TABLES, "data.window=3", "data.horizon=0"],
    f.NO_PAST_OF_TARGET.name: ["data.dataset={csv: {target: y, features: [x]}}"],
    f.LATE_EDGES.name: ["cloud.least=1"],
    f.MINIMUMS.name: ["cloud.min_edges=1", "edges.0.min_devices=2"],
    f.BOARDS.name: BOARDS,
    f.LEAST_BESIDE_GATEWAY.name: ["edges.0.least=3"],
    f.BOARD_IN_HOSTS.name: ["hosts={laptop: [east-0, east-1]}"],
    f.NO_BOARD_TASK.name: ["task=segmentation"],
    f.NO_BOARD_MODEL.name: ["model=wide-deep"],
    f.NO_BOARD_ALGORITHM.name: ["algorithm.name=ef-fedavg"],
    f.OTHER_DOWNLINK.name: ["downlink={codec: qsgd, bits: 8}"],
    f.OTHER_UPLINK.name: ["uplink.codec=sign"],
    f.ZERO_TIES.name: ["algorithm.tie=zero"],
    f.SCALING_PER_DEVICE.name: ["data.standardize=device"],
    f.NO_TARGET.name: ["data.dataset={csv: {}}"],
    f.PAST_OF_TARGET.name: ["data.dataset={csv: {target: y, features: [y]}}", "data.window=3"],
    f.RECONSTRUCTED_WINDOW.name: [TABLES, "task=reconstruction", "data.window=3"],
    f.WINDOW_WITHOUT_STRIDE.name: [TABLES, "data.window=3"],
    f.LATER_TARGET.name: [TABLES, "task=regression", "data.window=3"],
    f.MASKED_ERROR_FEEDBACK.name: ["privacy={kind: secure-sum}", "algorithm.name=ef-lion"],
    f.TALLY_UPLINK.name: ["uplink.codec=tally"],
    f.VECTOR_UPLINK.name: ["uplink={codec: qsgd, bits: 6}"],
    f.BIASED_UPLINK.name: ["uplink={codec: topk, fraction: 0.1}"],
    f.OWN_DATA.name: [OWN],
    UserCodeTrait.TOKEN_TASK.value: [f"task={USER_CODE}:OwnTokens"],
    UserCodeTrait.TASK_WITHOUT_CLASSES.value: [f"task={USER_CODE}:OwnRegression"],
}
"""For each feature's name, options that switch it on in the default federation."""


class UnusualAlgorithm(HierSignSGD):
    """Has the traits that no built-in algorithm has."""

    def measure_device(self, state, at):
        return {"norm": 1.0}

    def receive(self, state, payload):
        pass


class AlgorithmWithFloatReports(HierSignSGD):
    uplink = "float32"


def switch_on(feature):
    if feature.mode is not None:
        return ["runtime=memory"] if feature.mode is RunMode.ONE_PROCESS else []
    if feature.trait is None:
        return SETTINGS[feature.name]
    names = [name for name in f.BUILT_IN_TRAITS if feature.trait in f.get_built_in_traits(name)]
    return [f"algorithm.name={names[-1] if names else f'{__name__}:UnusualAlgorithm'}"]


def list_options(*rows):
    """Return the options and the ways of running that switch on both features of each row."""
    sides = [side for row in rows for side in (row.first, row.second)]
    # The topology of boards comes first, so that the other features change it.
    sides.sort(key=lambda side: side is not f.BOARDS)
    sets = [option for side in sides for option in switch_on(side)]
    sets.sort(key=lambda option: option.partition("=")[0].count("."))  # sections before their keys
    return sets, {side.mode for side in sides} - {None, RunMode.ONE_PROCESS}


def validate(sets, modes=(), resolve=resolve_config):
    """Check a topology as a command does before it loads data."""
    config = load_with_all_conflicts(
        lambda: resolve(load_config(None, sets)),
        lambda config: [*modes, *list_runtime_modes(config)],
    )
    if ":" in config.task:
        from hierfl.learning.training.tasks import make_task

        make_task(config)


def follow_advice(error, sets, modes):
    """Return the options and the ways of running after all that an error advises."""
    kept = {mode for mode in modes if describe_mode_remedy(mode) not in error.hint}
    return [*sets, *read_remedy(error)], kept


def name_row(row):
    return f"{row.first.name}+{row.second.name}"


def read_remedy(error):
    """Return the options that an error advises, as a shell would pass them."""
    _, found, command = str(error.hint).partition("or add: ")
    return shlex.split(command.splitlines()[0])[1::2] if found else []


def test_each_feature_in_a_conflict_can_be_switched_on():
    """Of the tests that need this, `make test` runs only some rows."""
    features = [side for row in ALL_CONFLICTS for side in (row.first, row.second)]
    names = {feature.name for feature in features if feature.mode is feature.trait is None}
    assert not names - SETTINGS.keys()


@pytest.mark.some(16)
@pytest.mark.parametrize("row", ALL_CONFLICTS, ids=name_row)
def test_each_conflict_is_reported_and_its_remedy_validates(row):
    sets, modes = list_options(row)
    if any(override.startswith(("channel", "faults.coll")) for override in sets):
        sets += [] if row.first is f.PROCESSES or row.second is f.APP else ["runtime=memory"]
    with pytest.raises(ConflictError) as refusal:
        validate(sets, modes)
    assert row.reason.replace("`", "") in refusal.value.message
    if modes & {RunMode.RESUME, RunMode.REPLAY}:  # a stored run keeps its keys
        assert not read_remedy(refusal.value)
    validate(*follow_advice(refusal.value, sets, modes))


parse_once = cache(read.parse_yaml)
resolved_by_json = {}


def resolve_once(config):
    """Resolve each distinct topology once: the remedies of many pairs lead to the same one."""
    key = config.model_dump_json()
    if key not in resolved_by_json:
        resolved_by_json[key] = resolve_config(config)
    return resolved_by_json[key]


def remember_last_search(monkeypatch):
    """Search a setup once: a check, its error and the remedy each ask for the same conflicts."""
    last_setup = last_rows = None

    def find_once(setup):
        nonlocal last_setup, last_rows
        if setup is not last_setup:
            last_setup, last_rows = setup, find_conflicts(setup)
        return [*last_rows]

    monkeypatch.setattr("hierfl.config.conflicts.find_conflicts", find_once)


@pytest.mark.slow
@pytest.mark.parametrize("row", ALL_CONFLICTS[1:], ids=name_row)
def test_one_set_of_changes_resolves_any_two_conflicts_of_keys(row, monkeypatch):
    monkeypatch.setattr(read, "parse_yaml", lambda *args: deepcopy(parse_once(*args)))
    remember_last_search(monkeypatch)
    resolved = 0
    unresolved = []
    for other in ALL_CONFLICTS[: ALL_CONFLICTS.index(row)]:
        sets, modes = list_options(other, row)
        try:
            validate(sets, modes, resolve_once)
        except ConflictError as error:
            try:
                validate(*follow_advice(error, sets, modes), resolve_once)
                resolved += 1
            except ConfigError as second_error:
                unresolved.append(f"{name_row(other)}: {sets}: {error.hint}: {second_error}")
        except ConfigError:
            pass  # the options make no topology: one names a node or a key that another removes
    assert not unresolved, "\n".join(unresolved)
    assert resolved >= ALL_CONFLICTS.index(row) / 2


@pytest.mark.parametrize(
    ("sets", "mode"),
    [
        (["channel={kind: errors}"], RunMode.TESTBED),
        (["app=some-app", "edges=[{name: a}, {name: b}]"], RunMode.ENGINE),
    ],
)
def test_a_way_of_running_is_given_up_if_no_change_of_keys_suits_it(sets, mode):
    with pytest.raises(ConflictError) as refusal:
        validate(sets, {mode})
    assert describe_mode_remedy(mode) in refusal.value.hint
    validate(*follow_advice(refusal.value, sets, {mode}))


APP = ["app=some-app"]
COMMANDS = [
    ("device --name east-0 --bench", APP, "--bench", RunMode.BENCH),
    ("device --name east-0 --bench", BOARDS, "--bench", RunMode.BENCH),
    ("device --name east-0 --name east-1 --bench", [], "--name", RunMode.SEVERAL_DEVICES),
    ("device --name east-0 --name east-1", BOARDS, "--name", RunMode.SEVERAL_DEVICES),
    ("assign", APP, "app", RunMode.ASSIGN),
    ("assign", [OWN], "data.partition", RunMode.ASSIGN),
    ("assign", [REGIONS], "edges", RunMode.ASSIGN),
    ("plan", APP, "app", RunMode.PLAN),
    ("compare --algorithms hier-signsgd --splits iid", [OWN], "--splits", RunMode.OTHER_SPLITS),
]


@pytest.mark.some(4)
@pytest.mark.parametrize(("command", "sets", "key", "mode"), COMMANDS)
def test_a_command_reports_its_conflict_alone_and_with_those_of_keys(
    hierfl, tmp_path, command, sets, key, mode
):
    (tmp_path / "t.yaml").write_text(f"edges: [{EDGES}]")
    arguments = [*command.split(), "t.yaml", *(f"--set={option}" for option in sets)]
    alone = hierfl(*arguments)
    assert alone.code == 2 and f"error: {key}: " in alone.err
    both = hierfl(*arguments, "--set=evaluate.false_alarms=0.01")
    assert both.code == 2 and f"  {key}: " in both.err and "evaluate.false_alarms: " in both.err
    assert "This is in t.yaml" in both.err and "or add: --set " in both.err
    assert describe_mode_remedy(mode) in alone.err and describe_mode_remedy(mode) in both.err


def test_the_python_function_refuses_an_app_together_with_its_keys():
    from hierfl import run

    with pytest.raises(ConfigError, match="only be run from the command line") as refusal:
        run({"app": "some-app"})
    assert refusal.value.path == "app"
    with pytest.raises(ConfigError, match=r"seed: .*\n  app: .*only be run from the command line"):
        run({"app": "some-app", "seed": 2})


def test_the_conflicts_of_code_beside_the_topology_are_reported_with_the_others(hierfl, tmp_path):
    folder = tmp_path / "project"
    folder.mkdir()
    (folder / "conflicting_code.py").write_text(f"from {USER_CODE} import OwnSigns, OwnTokens")
    (folder / "t.yaml").write_text(
        f"edges: [{EDGES}]\ntask: conflicting_code:OwnTokens\ndata: {{standardize: federation}}\n"
        "uplink: {codec: 'conflicting_code:OwnSigns'}\noverlap: {rounds: 1}\n"
        "algorithm: {name: hier-qsgd, adapt_lr: true}"
    )
    code, _, err = hierfl("validate", folder / "t.yaml")
    assert code == 2 and "3 conflicts" in err
    assert "--set algorithm.adapt_lr=false --set uplink.codec=null --set data.standardize=" in err


def test_an_algorithm_may_name_a_default_codec_of_another_kind():
    class_name = f"{__name__}:AlgorithmWithFloatReports"
    config = resolve_config(load_config(None, [f"algorithm.name={class_name}"]))
    assert resolve_config(config).uplink.codec == "float32"  # as when a stored run is read


def test_all_conflicts_are_in_one_error_and_privacy_stays():
    sets = [
        f"privacy={{kind: secure-sum, {BUDGET}}}",
        "algorithm={name: ef-lion, round_time: 1s, clip: 1}",
        "personal=[head.*]",
    ]
    with pytest.raises(ConfigError) as refusal:
        load_config(None, sets)
    keys = [line.split(":")[0].strip() for line in refusal.value.message.splitlines()[1:]]
    wanted = {"algorithm.name", "algorithm.round_time", "algorithm.clip", "personal"}
    assert wanted <= {*keys}
    config = resolve_config(load_config(None, [*sets, *read_remedy(refusal.value)]))
    assert config.privacy.shares_noise


def test_the_keys_that_boards_refuse_are_reported_with_the_others():
    sets = [*BOARDS, "algorithm={name: hier-sgd, adapt_lr: true}", "overlap.rounds=1"]
    with pytest.raises(ConfigError) as refusal:
        load_config(None, sets)
    for key in ("algorithm.name", "overlap.rounds", "algorithm.adapt_lr"):
        assert f"\n  {key}: " in refusal.value.message
    assert load_config(None, [*sets, *read_remedy(refusal.value)]).edges[0].gateway is not None


def test_the_listed_traits_are_those_of_the_classes():
    assert [*f.BUILT_IN_TRAITS] == [*BUILT_IN_ALGORITHMS]
    for name, kind in BUILT_IN_ALGORITHMS.items():
        of_instance = find_instance_traits(kind(PLACEHOLDER_LAYOUT, Settings()))
        assert of_instance <= f.OPTION_TRAITS
        traits = find_class_traits(kind) | of_instance
        remedy = (
            f"in hierfl/config/features.py, {name} needs {sorted(trait.name for trait in traits)}"
        )
        assert traits == f.get_built_in_traits(name), remedy
    assert AlgorithmTrait.NO_RENEWAL in find_class_traits(UnusualAlgorithm)


def test_the_listed_biased_codecs_are_those_of_the_classes():
    assert {name for name, kind in CODECS.items() if not kind.unbiased} == f.BIASED_CODECS


def test_the_page_is_generated_from_the_table():
    assert (ROOT / "docs/reference/conflicts.md").read_text() == build_conflicts_page()


def test_a_token_task_with_a_form_of_its_own_may_standardize():
    sets = [f"task={USER_CODE}:OwnSequences", "data.standardize=federation"]
    assert make_task(load_config(None, sets)).config.data.standardize == "federation"
    with pytest.raises(ConfigError, match="tokens cannot be standardized"):
        make_task(load_config(None, [*sets, f"task={USER_CODE}:OwnTokens"]))
