"""Schedules: a topology with the default timeouts, and the faults that happen to its nodes."""

from __future__ import annotations

import math
import random
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any

FOREVER = math.inf
ROUNDS = 3
REPEAT_PERIOD_S = 300

FAULT_KINDS = ("kill", "power cut", "crash loop", "pause", "cut", "late start", "lost disk")
DISK_FAULT_KINDS = ("full disk", "read-only disk")

FIRST_LONG_SEED = 10_000
"""From this seed on, all faults are repaired, and the federation goes on long after that."""

FIRST_CARD_SEED = 100_000
"""From this seed on, some disks sync slowly, and power cuts must not change the hash."""

FIRST_LATE_SEED = 200_000
"""From this seed on, some devices are slow, and their late ballots count."""

FIRST_KILL_SEED = 300_000
"""From this seed on, timing decides who counts, and nodes are killed."""

FIRST_RATE_SEED = 400_000
"""From this seed on, devices measure the learning rate, and nodes fail while they do."""

_KEEP_BEST = {"keep_best": True, "prefer_best": True}
_LATE_BALLOTS = {"devices": 0.6, "late": "count"}


@dataclass(frozen=True)
class Fault:
    """One fault.

    Attributes:
        kind: of `FAULT_KINDS` or `DISK_FAULT_KINDS`, or "new run": the cloud gets another folder.
        node: the node; in a cut, the one whose packets to `peer` are dropped.
        lasts_s: the seconds until it is repaired.
        after_round: it begins after so many rounds of the cloud, counted over all runs,
        delay_s: and so many seconds.
    """

    kind: str
    node: str
    lasts_s: float = FOREVER
    after_round: int = 0
    delay_s: float = 0.0
    peer: str = ""


@dataclass(frozen=True)
class Schedule:
    """All that decides a simulation.

    Attributes:
        topology: the keys of the topology, without task and addresses.
        seed: decides the order of threads and packets.
        delay_s: the longest time that a packet takes.
        is_deployed: as after `hierfl deploy`, parents have --stay and failed nodes start again.
        must_finish: the nodes that must end with the model, whatever they say.
        must_vote: the devices that must count in the last round.
        must_replay: whether `replay` must give the hash, even after a warning.
        must_keep_hash: whether the final model must be the same as without the faults.
        rounds: the number of rounds in each run.
        nights: the number of runs, with `repeat`.
        step_s: the time that a device needs for a ballot.
        sync_s: the time that an fsync takes, by node; none at other nodes.
        slow_s: the additional time that a device needs for a ballot or a trial step, by name.
    """

    topology: dict[str, Any]
    faults: list[Fault] = field(default_factory=list)
    seed: int = 0
    delay_s: float = 0.1
    is_deployed: bool = False
    must_finish: tuple[str, ...] = ()
    must_vote: tuple[str, ...] = ()
    must_replay: bool = False
    must_keep_hash: bool = False
    rounds: int = ROUNDS
    nights: int = 2
    step_s: float = 0.0
    sync_s: dict[str, float] = field(default_factory=dict)
    slow_s: dict[str, float] = field(default_factory=dict)


def make_edge(name: str, devices: int, **keys: Any) -> dict[str, Any]:
    """Return an item of `edges`, whose devices are e1, e2, ... for the name "east"."""
    return {"name": name, "devices": [f"{name[0]}{i + 1}" for i in range(devices)], **keys}


def iter_links(parent: str, node: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (child, parent) for all nodes below an item of a topology."""
    yield from ((device, parent) for device in node.get("devices", ()))
    for edge in node.get("edges", ()):
        yield edge["name"], parent
        yield from iter_links(edge["name"], edge)


def draw_schedule(seed: int) -> Schedule:
    """Return the schedule of a seed."""
    if seed >= FIRST_RATE_SEED:
        return _draw_rate_schedule(seed)
    if seed >= FIRST_KILL_SEED:
        return _draw_kill_schedule(seed)
    if seed >= FIRST_LATE_SEED:
        return _draw_late_schedule(seed)
    if seed >= FIRST_CARD_SEED:
        return _draw_card_schedule(seed)
    if seed >= FIRST_LONG_SEED:
        return _draw_long_schedule(seed)
    draw = random.Random(seed)
    topology = _draw_topology(draw)
    delay_s = draw.choice([0.002, 0.1, 0.1, 0.4])
    faults = [_draw_fault(draw, topology, delay_s) for _ in range(draw.choice([1, 1, 2, 2, 3, 4]))]
    is_deployed = draw.random() < 0.5
    if draw.random() < 0.6:
        topology |= _draw_project_keys(draw, topology)
    return Schedule(topology, faults, seed, delay_s, is_deployed)


def _draw_long_schedule(seed: int) -> Schedule:
    """Return one long run or several nights of a deployed federation."""
    draw = random.Random(seed)
    topology: dict[str, Any] = {"edges": [make_edge("east", 2), make_edge("west", 1)]}
    if draw.random() < 0.75:
        topology["failover"] = {"after": 10}
    else:
        topology["cloud"] = {"min_edges": 1}
        topology["edges"][0]["min_devices"] = 1
    topology |= _draw_project_keys(draw, topology)
    schedule = Schedule(topology, seed=seed, is_deployed=True, rounds=18, step_s=5)
    durations_s = [3, 25, 40]
    if draw.random() < 0.4:  # the labels are noise, so many nights are no better than the last
        topology["repeat"] = {"every": f"{REPEAT_PERIOD_S}s"}
        schedule = replace(schedule, rounds=ROUNDS, nights=5)
        durations_s.append(1.3 * REPEAT_PERIOD_S)
    faults = []
    for _ in range(draw.choice([1, 2, 2])):
        node, parent = draw.choice([*iter_links("cloud", topology)])
        kind = draw.choice([*FAULT_KINDS, *DISK_FAULT_KINDS, "cut", "reboots"])
        lasts_s = draw.choice(durations_s)
        first = draw.randint(1, 4)
        delay_s = round(draw.uniform(0, draw.choice([1, 10])), 3)
        if kind == "reboots":
            faults += [Fault("kill", node, 3, first + later, delay_s) for later in (0, 3, 6)]
        elif kind == "late start":
            faults.append(Fault(kind, draw.choice([node, parent]), lasts_s))
        else:
            node = "cloud" if kind in ("kill", "power cut") and draw.random() < 0.3 else node
            cut_from = parent if kind == "cut" else ""
            faults.append(Fault(kind, node, lasts_s, first, delay_s, cut_from))
    return replace(schedule, faults=faults)


# The measured rate is some 500 times this one, so a lost measurement changes the hash.
_MEASURING_ALGORITHM = {
    "name": "ef-muon",
    "lr": 1e-4,
    "adapt_lr": True,
    "batch_size": 4,
    "edge_steps": 3,
}


def _draw_rate_schedule(seed: int) -> Schedule:
    """Return a run with `adapt_lr` whose nodes fail around its first base, or a round later."""
    draw = random.Random(seed)
    edges = [make_edge("east", 2), make_edge("west", 1)]
    features = [
        {},
        {"edges": [{"name": "region", "edges": edges, "rounds": 2}]},
        {"edges": [make_edge("east", 3)], "privacy": {"kind": "secure-sum"}, "weights": "equal"},
        {"quorum": {"edges": 0.5}, "evaluate": _KEEP_BEST},
        {"edges": [make_edge("east", 3)], "quorum": _LATE_BALLOTS},
        {"failover": {"after": 10}},
    ][seed % 6]
    topology = {"edges": edges, "algorithm": _MEASURING_ALGORITHM, **features}
    nodes = ["cloud", *(child for child, _ in iter_links("cloud", topology))]
    kind = draw.choice(["power cut", "kill"])
    after_round = draw.choice([0, 0, 0, 1])
    delay_s = round(draw.uniform(3.3, 8), 3)  # the nodes take 3 s to start and enrol
    chosen = draw.sample(nodes, draw.choice([1, 2, len(nodes)]))
    needs_all = features.keys().isdisjoint({"quorum", "failover"})
    return Schedule(
        topology,
        [Fault(kind, node, draw.choice([1, 3, 8]), after_round, delay_s) for node in chosen],
        seed,
        is_deployed=True,
        must_finish=(*nodes,) if needs_all else ("cloud",),
        must_keep_hash=needs_all,
        slow_s={"e1": 2},
        sync_s={node: draw.choice([0, 0.05, 0.5]) for node in nodes},
    )


def _draw_card_schedule(seed: int) -> Schedule:
    """Return a run that needs all nodes, in which one, some or all of them lose their power."""
    draw = random.Random(seed)
    edges = [make_edge("east", 2), make_edge("west", 1)]
    # With such small batches, one device's momentum changes the decisions.
    algorithm = {"lr": 0.3, "batch_size": 1, "edge_steps": draw.choice([1, 3, 8])}
    region = {"name": "region", "edges": edges, "rounds": draw.choice([1, 2, 3])}
    features = [
        {},
        {"edges": [region]},
        {"overlap": {"rounds": 1}, "data": {"partition": {"kind": "iid"}}},
        {"evaluate": _KEEP_BEST, "algorithm": {**algorithm, "name": "ef-muon"}},
        {"algorithm": {**algorithm, "participation": 0.5}},
        {"algorithm": {**algorithm, "name": "dc-hier-signsgd"}},
        {"algorithm": {**algorithm, "name": "hier-sgd"}},
        {"edges": [make_edge("east", 3)], "privacy": {"kind": "secure-sum"}, "weights": "equal"},
    ]
    topology = {"edges": edges, "algorithm": algorithm, **features[seed % len(features)]}
    nodes = ["cloud", *(child for child, _ in iter_links("cloud", topology))]
    sync_s = {node: draw.choice([0, 0.05, 0.5, 2]) for node in nodes}
    faults = []
    for after_round in draw.sample(range(1, 6), draw.choice([1, 2, 3])):
        delay_s = round(draw.uniform(0, draw.choice([1, 5])), 3)
        kind = draw.choice(["power cut", "power cut", "kill"])
        for node in draw.sample(nodes, draw.choice([1, 2, len(nodes)])):
            faults.append(Fault(kind, node, draw.choice([1, 3, 15]), after_round, delay_s))
    return Schedule(
        topology,
        faults,
        seed,
        is_deployed=True,
        must_finish=(*nodes,),
        must_keep_hash=True,
        rounds=5,
        sync_s=sync_s,
    )


def _draw_late_schedule(seed: int) -> Schedule:
    """Return a deployed federation whose late ballots count, and whose faults are all repaired."""
    draw = random.Random(seed)
    edges = [make_edge("east", draw.choice([3, 4])), make_edge("west", draw.choice([1, 3]))]
    # With such small batches, one device's state changes the decisions.
    name = draw.choice(["ef-muon", "hier-signsgd"])
    algorithm = {"name": name, "lr": 0.3, "batch_size": 1, "edge_steps": draw.choice([2, 5, 8])}
    features = [
        {},
        {},
        {"edges": [{"name": "region", "edges": edges, "rounds": 2}]},
        {"overlap": {"rounds": 1}, "data": {"partition": {"kind": "iid"}}},
        {"evaluate": _KEEP_BEST},
        {"algorithm": {**algorithm, "participation": 0.75}},
        {"algorithm": {**algorithm, "round_time": "3s"}},
        {"algorithm": {**algorithm, "name": "dc-hier-signsgd"}},
        {"failover": {"after": 10}},
    ]
    topology = {"edges": edges, "algorithm": algorithm, "quorum": _LATE_BALLOTS}
    topology |= features[seed % len(features)]
    links = [*iter_links("cloud", topology)]
    devices = [device for edge in edges for device in edge["devices"]]
    slow_s = {device: draw.choice([0.3, 0.3, 0.4, 1, 4]) for device in devices}
    faults = []
    for _ in range(draw.choice([1, 2, 3])):
        node, peer = draw.sample(draw.choice(links), 2)
        kind = draw.choice(["kill", "kill", "power cut", "pause", "cut"])
        lasts_s = draw.choice([0.5, 3, 15, 40])
        delay_s = round(draw.uniform(0, 6), 3)
        cut_from = peer if kind == "cut" else ""
        faults.append(Fault(kind, node, lasts_s, draw.randint(1, 3), delay_s, cut_from))
    delay_s = draw.choice([0.002, 0.1])
    return Schedule(topology, faults, seed, delay_s, is_deployed=True, rounds=5, slow_s=slow_s)


def _draw_kill_schedule(seed: int) -> Schedule:
    """Return a federation of unequal edges and devices, of which some are killed."""
    draw = random.Random(seed)
    edges = [make_edge("east", 3), make_edge("west", draw.choice([1, 3]))]
    name = draw.choice(["ef-lion", "ef-muon", "hier-signsgd", "dc-hier-signsgd"])
    algorithm = {"name": name, "lr": 0.3, "batch_size": 1, "edge_steps": draw.choice([3, 6])}
    region = {"name": "region", "edges": edges, "rounds": draw.choice([1, 2])}
    timed = {**algorithm, "round_time": "3s"}
    features = [
        {"quorum": _LATE_BALLOTS},
        {"quorum": _LATE_BALLOTS, "edges": [region, make_edge("south", 1)]},
        {"quorum": _LATE_BALLOTS, "algorithm": {**algorithm, "participation": 0.75}},
        {"quorum": _LATE_BALLOTS, "algorithm": timed},
        {
            "quorum": _LATE_BALLOTS,
            "algorithm": {**algorithm, "name": "hier-signsgd"},
            "overlap": {"rounds": 1},
            "data": {"partition": {"kind": "iid"}},
        },
        {"algorithm": timed},
        {"algorithm": timed, "edges": [region, make_edge("south", 1)]},
        {"quorum": {"devices": 0.6}},
        {"quorum": {"devices": 0.6}, "algorithm": {**algorithm, "participation": 0.75}},
        {"edges": [make_edge("east", 3, min_devices=2), edges[1]]},
        {"quorum": {"edges": 0.5}},
        {"quorum": {**_LATE_BALLOTS, "edges": 0.5}},
        {"quorum": {"edges": 0.5}, "edges": [region]},
        {"quorum": {"edges": 0.5}, "edges": [region, make_edge("south", 1)]},
    ]
    topology = {"edges": edges, "algorithm": algorithm, **features[seed % len(features)]}
    links = [*iter_links("cloud", topology)]
    parents = sorted({parent for _, parent in links})
    devices = [child for child, _ in links if child not in parents]
    slow_s = {device: draw.choice([0.2, 0.3, 0.3, 0.4, 1.3]) for device in devices}
    faults = []
    for _ in range(draw.choice([1, 2, 3])):
        node = draw.choice(draw.choice([parents, parents, devices]))
        delay_s = round(draw.uniform(0, 6), 3)
        faults.append(Fault("kill", node, draw.choice([0.1, 3, 15]), draw.randint(1, 3), delay_s))
    delay_s = draw.choice([0.002, 0.1])
    schedule = Schedule(topology, faults, seed, delay_s, is_deployed=True, rounds=5, slow_s=slow_s)
    # In these two cases, work leaves no record, so `replay` may differ after its warning.
    killed = {fault.node for fault in faults}
    can_lack_edges = "edges" in topology.get("quorum", ())
    may_open_twice = topology["algorithm"]["name"] == "dc-hier-signsgd" and killed & {*parents}
    return replace(
        schedule, must_replay=not (can_lack_edges and (may_open_twice or "region" in killed))
    )


def _draw_project_keys(draw: random.Random, topology: dict[str, Any]) -> dict[str, Any]:
    """Return what `hierfl init` writes besides the tree."""
    evaluate = {**_KEEP_BEST, "every": draw.choice([1, 1, 2])}
    # `replay` refuses an ef- algorithm with secure sums.
    name = "hier-signsgd" if "privacy" in topology else "ef-muon"
    # The seed and the high learning rate let each round be the best one in some schedules.
    keys = {
        "seed": draw.randrange(100),
        "algorithm": {"name": name, "lr": 0.3},
        "evaluate": evaluate,
    }
    if "data" in topology:  # a cloud has samples only of a shared data set
        evaluate["at"] = draw.choice(["devices", "cloud"])
    elif draw.random() < 0.5:
        keys["adapt"] = {"steps": 2, "alone": draw.random() < 0.25}  # `alone` is costly
    return keys


def _draw_topology(draw: random.Random) -> dict[str, Any]:
    def happens(probability: float) -> bool:
        return draw.random() < probability

    topology: dict[str, Any] = {"cloud": {}, "quorum": {}}
    edges = [
        make_edge("east", draw.choice([1, 2, 2, 3])),
        make_edge("west", draw.choice([1, 1, 2])),
    ]
    fewest = 1
    if happens(0.08):
        topology["privacy"] = {"kind": "secure-sum"}
        topology["weights"] = "equal"
        edges = [make_edge("east", 4)]
        fewest = 3
    elif happens(0.5):
        topology["failover"] = {"after": 10}
    for edge in edges:
        if happens(0.4):
            key = draw.choice(["min_devices", "min_devices", "least"])
            edge[key] = draw.randint(fewest, len(edge["devices"]))
    if fewest == 1 and happens(0.2):
        region = {"name": "region", "edges": edges, "rounds": draw.choice([1, 2])}
        if happens(0.4):
            region["min_edges"] = 1
        edges = [region, make_edge("south", 1)] if happens(0.6) else [region]
    if happens(0.4):
        topology["cloud"][draw.choice(["min_edges", "min_edges", "least"])] = 1
    if happens(0.15):
        topology["quorum"]["devices"] = 0.5 if fewest == 1 else 0.75
    if happens(0.15):
        topology["quorum"]["edges"] = 0.5
    if happens(0.2):
        topology["repeat"] = {"every": f"{REPEAT_PERIOD_S}s", "accept_worse": True}
    if happens(0.3):
        topology["data"] = {"partition": {"kind": "iid"}}
    return {**topology, "edges": edges}


def _draw_fault(draw: random.Random, topology: dict[str, Any], delay_s: float) -> Fault:
    links = [*iter_links("cloud", topology)]
    kind = draw.choice(FAULT_KINDS)
    node, peer = draw.sample(draw.choice(links), 2)
    lasts_s = draw.choice([0.5, 3, 8, 15, 25, 60, 250, FOREVER]) * draw.uniform(0.7, 1.3)
    if node == "cloud" and kind != "cut":
        lasts_s = min(lasts_s, 15 if kind == "crash loop" else 100)
        kind = "new run" if kind == "lost disk" else kind
    after_round = draw.choice([0, *range(ROUNDS * (2 if "repeat" in topology else 1) + 1)])
    window_s = draw.choice([4 * delay_s, 10 * delay_s, 10 * delay_s, 15])
    begins_s = draw.uniform(0, window_s) + (0 if after_round else draw.uniform(0, 4))
    if kind == "late start":
        return Fault(kind, node, round(lasts_s, 1))
    peer = peer if kind == "cut" else ""
    return Fault(kind, node, round(lasts_s, 1), after_round, round(begins_s, 4), peer)


_TWO_EDGES = [make_edge("east", 2), make_edge("west", 2)]
_FAILOVER = {"edges": _TWO_EDGES, "failover": {"after": 10}}
_SMALL_EDGES = [make_edge("east", 1), make_edge("west", 1)]
_SMALL_REGION = {"name": "region", "edges": _SMALL_EDGES[:1]}
_WITH_ONE_EDGE = {"cloud": {"min_edges": 1}, "data": {"partition": {"kind": "iid"}}}
_REPEAT_WITH_ONE_EDGE = {
    **_WITH_ONE_EDGE,
    "repeat": {"every": f"{REPEAT_PERIOD_S}s", "accept_worse": True},
}
_REGION = {**_FAILOVER, "edges": [{"name": "region", "edges": _TWO_EDGES}]}
_REGION_OF_TWO_ROUNDS = {"name": "region", "rounds": 2, "edges": [_TWO_EDGES[0], _SMALL_EDGES[1]]}
# With such small batches, one device's momentum changes the decisions.
_OPEN_EDGE = {
    "algorithm": {"lr": 0.3, "batch_size": 1},
    "data": {"partition": {"kind": "iid"}},
    "edges": [make_edge("east", 4, least=3)],
}
# The cloud's outage lasts until the nodes that have missed round 2 are back.
_REGION_LOSES_DISK = [
    Fault("lost disk", "region", 3, after_round=1, delay_s=0.5),
    Fault("kill", "cloud", 60, after_round=2, delay_s=0.001),
]


def _make_late_cloud(**keys: Any) -> Schedule:
    topology = {"edges": _SMALL_EDGES, "failover": {"after": 1}, **keys}
    return Schedule(topology, [Fault("late start", "cloud", 12)], delay_s=0.4, must_keep_hash=True)


def _make_bad_card(kind: str, device: str, **keys: Any) -> Schedule:
    topology = {"edges": [_TWO_EDGES[0], _SMALL_EDGES[1]], **keys}
    fault = Fault(kind, device, 45, after_round=1, delay_s=1)
    return Schedule(topology, [fault], must_finish=(device,), rounds=9, step_s=5)


def _make_slow_card(slow_node: str, is_cut_everywhere: bool, **algorithm: Any) -> Schedule:
    """Return a power cut while a node syncs, which takes longer than the steps of a round."""
    topology = {
        "edges": _TWO_EDGES[:1],
        "algorithm": {"lr": 0.3, "batch_size": 1, "edge_steps": 8, **algorithm},
    }
    nodes = ("cloud", "east", "e1", "e2")
    cut_nodes = nodes if is_cut_everywhere else [slow_node]
    faults = [Fault("power cut", node, 3, after_round=3, delay_s=0.5) for node in cut_nodes]
    return Schedule(
        topology,
        faults,
        delay_s=0.002,
        must_finish=nodes,
        must_keep_hash=True,
        rounds=6,
        sync_s={slow_node: 2},
    )


def _make_slow_device(*faults: Fault) -> Schedule:
    """Return a run whose late ballots count; the ballots of e3 are two steps late."""
    topology = {
        "edges": [make_edge("east", 3)],
        "algorithm": {"name": "ef-lion", "lr": 0.3, "batch_size": 1, "edge_steps": 12},
        "quorum": _LATE_BALLOTS,
    }
    return Schedule(
        topology,
        [*faults],
        delay_s=0.002,
        must_finish=("east", "e1", "e3"),
        must_vote=("e1", "e2", "e3"),
        must_replay=True,
        rounds=5,
        slow_s={"e1": 1, "e2": 1, "e3": 2.5},
    )


NAMED_SCHEDULES = {
    "late-ballots": _make_slow_device(),
    **{
        f"late-ballots-with-a-kill-of-{node}": _make_slow_device(Fault("kill", node, 1, 1, 5))
        for node in ("cloud", "east", "e1", "e3")
    },
    "slow-device-is-off-at-a-rounds-end": _make_slow_device(Fault("kill", "e3", 6, 1, 8)),
    "late-ballot-is-lost-on-its-way": _make_slow_device(Fault("cut", "e3", 25, 1, 4, "east")),
    **{
        f"{node}-loses-power-in-a-sync": _make_slow_card(node, False)
        for node in ("cloud", "east", "e1")
    },
    **{
        f"all-lose-power-while-{node}-syncs": _make_slow_card(node, True)
        for node in ("cloud", "east", "e1")
    },
    "region-misses-the-measured-rate": Schedule(
        {
            "edges": [
                {"name": "region", "rounds": 1, "edges": [make_edge("east", 2)]},
                make_edge("west", 1),
            ],
            "algorithm": _MEASURING_ALGORITHM,
            "quorum": {"edges": 0.5},
        },
        [Fault("pause", "region", 14, 0, 5.5)],
        seed=1,
        is_deployed=True,
        slow_s={"w1": 3},
        rounds=4,
    ),
    "resting-device-loses-power": _make_slow_card("e1", False, participation=0.5),
    "late-cloud": _make_late_cloud(data={"partition": {"kind": "iid"}}),
    "late-cloud-with-own-data": _make_late_cloud(),
    "full-card": _make_bad_card("full disk", "e2", failover={"after": 10}),
    "only-device-has-a-bad-card": _make_bad_card("read-only disk", "w1", failover={"after": 10}),
    "bad-card-without-failover": _make_bad_card("full disk", "w1", cloud={"min_edges": 1}),
    "no-fault": Schedule({"edges": _TWO_EDGES}, must_finish=("east", "e1", "w2")),
    "device-off": Schedule(_FAILOVER, [Fault("late start", "e2")], must_finish=("east", "e1")),
    "device-off-at-each-edge": Schedule(
        _FAILOVER, [Fault("late start", "e2"), Fault("late start", "w2")], must_finish=("e1", "w1")
    ),
    "repeat-without-uplink": Schedule(
        {**_FAILOVER, "repeat": {"every": f"{REPEAT_PERIOD_S}s", "accept_worse": True}},
        [Fault("cut", "east", peer="cloud")],
        must_finish=("e1", "e2"),
    ),
    "first-of-repeated-runs-lacks-a-device": Schedule(
        {**_REPEAT_WITH_ONE_EDGE, "edges": _TWO_EDGES}, [Fault("late start", "w2")]
    ),
    "first-of-repeated-runs-lacks-an-edge": Schedule(
        {
            **_REPEAT_WITH_ONE_EDGE,
            "edges": [{"name": "region", "edges": _TWO_EDGES}, make_edge("south", 1)],
        },
        [Fault("late start", "west")],
    ),
    "new-run": Schedule(
        {"edges": _TWO_EDGES},
        [Fault("new run", "cloud", 3, after_round=1)],
        is_deployed=True,
        must_finish=("e1", "w1"),
    ),
    "new-run-with-failover": Schedule(
        {**_FAILOVER, "edges": _SMALL_EDGES},
        [Fault("new run", "cloud", 3, after_round=1), Fault("kill", "east", 3, after_round=1)],
        is_deployed=True,
        must_finish=("e1", "w1"),
        must_vote=("e1", "w1"),
    ),
    "edge-below-minimum": Schedule(
        {"cloud": {"min_edges": 1}, "edges": [make_edge("east", 2, min_devices=2), _TWO_EDGES[1]]},
        [Fault("kill", "e2", after_round=1)],
        must_finish=("east", "e1"),
    ),
    "crashing-edge": Schedule(_FAILOVER, [Fault("crash loop", "east")], must_finish=("w1",)),
    "device-elsewhere": Schedule(
        {**_FAILOVER, "data": {"partition": {"kind": "iid"}}},
        [Fault("cut", "e1", peer="east")],
        must_finish=("e1",),
    ),
    "edge-dies-at-the-final-model": Schedule(
        {"edges": _TWO_EDGES, "quorum": {"edges": 0.5}},
        [Fault("kill", "east", after_round=ROUNDS, delay_s=0.1)],
        must_finish=("west", "w1"),
    ),
    "device-keeps-a-lost-regions-model": Schedule(
        _REGION,
        [*_REGION_LOSES_DISK, Fault("kill", "e2", 50, after_round=1, delay_s=0.5)],
        must_finish=("e2",),
    ),
    "edge-keeps-a-lost-regions-model": Schedule(
        _REGION,
        [*_REGION_LOSES_DISK, Fault("kill", "west", 50, after_round=1, delay_s=0.5)],
        must_finish=("west", "w1"),
    ),
    "devices-move-after-a-region-loses-its-disk": Schedule(
        _REGION,
        [_REGION_LOSES_DISK[0], Fault("kill", "west", after_round=1, delay_s=0.5)],
        must_vote=("w1", "w2"),
    ),
    "empty-edge-keeps-a-lost-regions-model": Schedule(
        _REGION,
        [*_REGION_LOSES_DISK, *(Fault("kill", node, 50, 1, 0.5) for node in ("w1", "w2"))],
        must_finish=("west", "w1"),
    ),
    "edge-loses-its-uplink-in-enrolment": Schedule(
        {**_FAILOVER, "cloud": {"min_edges": 1}, "edges": _SMALL_EDGES},
        [Fault("cut", "e1", peer="east"), Fault("cut", "west", delay_s=4, peer="cloud")],
        must_finish=("w1",),
    ),
    "region-misses-the-end": Schedule(
        {**_WITH_ONE_EDGE, "edges": [_SMALL_REGION, _SMALL_EDGES[1]]},
        [Fault("cut", "region", 40, after_round=1, delay_s=0.5, peer="cloud")],
        is_deployed=True,
        must_finish=("region", "east", "e1"),
    ),
    "edge-misses-the-end-of-a-run-that-may-stop-early": Schedule(
        {**_WITH_ONE_EDGE, "edges": _SMALL_EDGES, "evaluate": {"patience": ROUNDS}},
        [Fault("cut", "east", 40, after_round=1, delay_s=0.5, peer="cloud")],
        is_deployed=True,
        must_finish=("east", "e1"),
    ),
    "finished-edge-stays-during-a-new-run": Schedule(
        {**_WITH_ONE_EDGE, "edges": _SMALL_EDGES},
        [
            Fault("cut", "west", 40, after_round=1, peer="cloud"),
            Fault("new run", "cloud", 3, after_round=ROUNDS, delay_s=5),
        ],
        is_deployed=True,
        must_finish=("west", "w1"),
    ),
    "device-moves-in-the-middle-of-a-round": Schedule(
        {**_FAILOVER, "edges": [_TWO_EDGES[0], _SMALL_EDGES[1]]},
        # The pause lets the device reach the other edge before the last round.
        [Fault("cut", "e1", delay_s=4.05, peer="east"), Fault("pause", "cloud", 4, after_round=1)],
        must_vote=("e1",),
        must_replay=True,
    ),
    "region-crashes-after-it-has-lost-its-disk": Schedule(
        {"edges": [_SMALL_REGION]},
        [Fault("lost disk", "region", 0.1, after_round=1), Fault("crash loop", "region", 8, 1)],
    ),
    "edge-has-the-best-model-but-misses-the-end": Schedule(
        {"cloud": {"min_edges": 1}, "edges": _SMALL_EDGES, "evaluate": _KEEP_BEST},
        [Fault("cut", "east", 14, after_round=2, delay_s=0.3, peer="cloud")],
        must_finish=("east", "e1"),
    ),
    "region-and-edge-start-again-together": Schedule(
        {"edges": [_SMALL_REGION]},
        # The edge's query is open when the region reaches the cloud.
        [
            *(Fault("kill", node, 1, after_round=1) for node in ("region", "east")),
            Fault("pause", "cloud", 4, after_round=1, delay_s=0.5),
        ],
        must_finish=("e1",),
    ),
    "device-calls-an-edge-that-still-enrols": Schedule(
        {"edges": _SMALL_EDGES, "mobility": "hierfl.simulated_tasks:stay_at_edge"},
        [Fault("cut", "cloud", 3, delay_s=6, peer="west"), Fault("late start", "e1", 7)],
        must_finish=("e1", "w1"),
    ),
    "edge-below-a-region-is-stuck-while-devices-adapt": Schedule(
        {
            "edges": [{**_REGION_OF_TWO_ROUNDS, "min_edges": 1}],
            "adapt": {"steps": 2, "alone": False},
        },
        [Fault("kill", "e2", after_round=2, delay_s=0.6)],
        must_finish=("w1",),
    ),
    "region-has-only-its-quorum-at-the-start": Schedule(
        {
            "cloud": {"min_edges": 1},
            "quorum": {"edges": 0.5},
            "edges": [_REGION_OF_TWO_ROUNDS, make_edge("south", 1)],
        },
        [Fault("late start", "e2")],
        must_finish=("w1", "s1"),
    ),
    "edge-is-cut-off-between-repeated-runs": Schedule(
        {**_FAILOVER, **_REPEAT_WITH_ONE_EDGE, "edges": _SMALL_EDGES},
        [Fault("cut", "west", after_round=2, peer="cloud")],
        must_finish=("e1", "w1"),
    ),
    "edge-misses-the-end-and-a-whole-new-run": Schedule(
        {**_WITH_ONE_EDGE, "edges": _SMALL_EDGES},
        [
            Fault("new run", "cloud", 3, after_round=ROUNDS, delay_s=0.13),
            Fault("pause", "west", 90, after_round=ROUNDS, delay_s=2),
        ],
        is_deployed=True,
        must_finish=("west", "w1"),
    ),
    "device-is-only-in-a-lost-record": Schedule(
        {**_FAILOVER, "edges": [make_edge("east", 3), _SMALL_EDGES[1]]},
        [
            Fault("late start", "e3"),
            Fault("kill", "e2", after_round=2),
            Fault("lost disk", "east", 1, after_round=2),
        ],
    ),
    "device-joins-during-a-round-of-secure-sums": Schedule(
        {**_OPEN_EDGE, "privacy": {"kind": "secure-sum"}, "weights": "equal"},
        [Fault("late start", "e4", 2.43)],
        seed=1,
        must_replay=True,
    ),
    "device-joins-as-a-round-ends": Schedule(_OPEN_EDGE, [Fault("late start", "e4", 2.63)], seed=1),
}
"""Faults that hierfl has had, by name."""
