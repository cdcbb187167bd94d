"""Constraints between the sections of a configuration. Each check raises a validation error."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase

from hierfl.config.addresses import split
from hierfl.config.data_section import Data
from hierfl.config.quantities import gradient_seconds
from hierfl.config.sections import (
    Algorithm,
    Evaluate,
    Loss,
    Overlap,
    Privacy,
    Quorum,
    Repeat,
)
from hierfl.config.tree import CLOUD, Tree
from hierfl.config.types import refuse_duplicates, refuse_unknown, wrong

LEAST_EPSILON = 0.01

Placed = list[tuple[str, str]]
"""Names, each with the key where it is written."""


def _placed(section: str, names: Iterable[tuple[str, Iterable[str]]]) -> Placed:
    return [(f"{section}.{key}.{i}", name) for key, each in names for i, name in enumerate(each)]


def check_names(tree: Tree, addresses: Mapping[str, str], hosts: Iterable[str]) -> None:
    """Names of nodes and hosts are unique, and so are addresses with a fixed port."""
    fixed = [(key, address) for key, address in addresses.items() if split(address)[1]]
    refuse_duplicates("address", fixed)
    refuse_duplicates("name", [*_nodes(tree), *((f"hosts.{host}", host) for host in hosts)])


def _nodes(tree: Tree) -> Iterator[tuple[str, str]]:
    yield CLOUD, CLOUD
    for key, _, _, node in tree.inner:
        yield f"{key}.name", node.name
        for k, device in enumerate(node.devices):
            yield f"{key}.devices.{k}", device


def check_leaves(tree: Tree) -> None:
    """Every edge has devices: an edge counts votes, and the cloud does not."""
    for key, _, _, edge in tree.inner:
        if edge.is_device:
            raise wrong(f"{key}: should have devices, or edges below it")


def check_least(tree: Tree, participation: float) -> None:
    """No node needs more children than it has, and none waits for devices that never join."""
    for name, least in tree.least.items():
        if least > (count := len(tree.children[name])):
            below = "devices" if name in tree.clusters else "edges"
            raise wrong(f"{tree.key_of(name)}.least: should not be more than its {count} {below}")
        if name in tree.clusters and participation < 1:
            raise wrong(
                f"algorithm.participation: should be 1: the devices of {name} may join and leave, "
                "and those that are drawn for a round may not be there"
            )


def check_overlap(overlap: Overlap, tree: Tree, evaluate: Evaluate, algorithm: Algorithm) -> None:
    """Rounds overlap only between the cloud and edges, whose devices never hold the newest base."""
    if overlap.rounds and tree.has_regions:
        raise wrong("overlap.rounds: should be 0 with regions: only edges run ahead")
    if overlap.rounds and evaluate.at == "devices":
        raise wrong("evaluate.at: should be cloud: with overlap, devices are one base behind")
    if overlap.rounds and algorithm.adapt_lr:
        raise wrong("algorithm.adapt_lr: should be false: with overlap, edges have the schedule")


def check_evaluation(evaluate: Evaluate, data: Data, privacy: Privacy | None) -> None:
    """Privacy allows no exact figures of a device."""
    if privacy is None:
        return
    if evaluate.at == "devices":
        raise wrong("evaluate.at: should be cloud: privacy does not let devices send metrics")
    if privacy.is_noisy and data.is_own and data.standardize != "none":
        raise wrong(
            "data.standardize: should be none: each sample of a device changes the mean and the "
            "deviation of its data, which privacy does not cover"
        )


def check_privacy(privacy: Privacy | None) -> None:
    """A guarantee has both of its numbers."""
    if privacy is None or (privacy.kind == "secure-sum" and not privacy.epsilon + privacy.delta):
        return
    if privacy.epsilon < LEAST_EPSILON:
        raise wrong(f"privacy.epsilon: should be at least {LEAST_EPSILON:g}")
    if privacy.kind == "sign-dp" and privacy.noise == "shared":
        raise wrong("privacy.noise: should be own: shared belongs to kind: secure-sum")
    if not privacy.delta:
        raise wrong("privacy.delta: should be above 0, and below 1 / the samples of a device")


def check_recipe(algorithm: Algorithm, privacy: Privacy | None) -> None:
    """Warm-up ends before the run does, and privacy clips the gradient of each sample."""
    if algorithm.warmup >= algorithm.rounds:
        raise wrong(
            f"algorithm.warmup: should be below algorithm.rounds, {algorithm.rounds}: it is a "
            "number of rounds, not of steps"
        )
    if privacy is not None and privacy.is_noisy and algorithm.clip is not None:
        raise wrong("algorithm.clip: should not be set with privacy, which has privacy.clip")


def check_round_time(algorithm: Algorithm, quorum: Quorum, privacy: Privacy | None) -> None:
    """A round ends before its timeout, and privacy needs to know its steps."""
    if (seconds := algorithm.round_seconds) is None:
        return
    if not 0 < seconds < quorum.round_timeout:
        raise wrong(
            "algorithm.round_time: should be above 0 and below quorum.round_timeout, "
            f"{quorum.round_timeout:g} s"
        )
    if privacy is not None:
        raise wrong(
            "algorithm.round_time: should not be set with privacy, whose noise and masks are made "
            "for a number of steps that is known before"
        )


def check_loss(loss: Loss, task: str, privacy: Privacy | None) -> None:
    """Balanced classes need a task with classes, whose numbers devices may send."""
    if not loss.balance:
        return
    if task != "classification" and ":" not in task:
        raise wrong("loss.balance: belongs to task: classification")
    if privacy is not None and privacy.is_noisy:
        raise wrong(
            "loss.balance: should not be set with privacy, which lets no device send counts"
        )


def check_personal(
    personal: Iterable[str], evaluate: Evaluate, privacy: Privacy | None, overlap: Overlap
) -> None:
    """Only devices have the whole model, and only those that wait for the newest base."""
    if not personal:
        return
    if evaluate.at == "cloud":
        raise wrong("evaluate.at: should be devices: the cloud has no personal parameters")
    if privacy is not None:
        raise wrong(
            "personal: should not be set with privacy: these parameters are trained without its "
            "noise, and the votes on the others depend on them"
        )
    if overlap.rounds:
        raise wrong(
            "personal: should not be set with overlap.rounds: only devices can evaluate the model, "
            "and they are one base behind"
        )


def check_repeat(repeat: Repeat | None, data: Data) -> None:
    """New rows come only where devices have their own data."""
    if repeat is not None and repeat.when is not None and not data.is_own:
        raise wrong("repeat.when: belongs to data.partition: {kind: own}")


def check_keys(section: str, names: Iterable[str], what: str, known: list[str]) -> None:
    """The keys of a section are known names; `what` says of what."""
    refuse_unknown(what, [(f"{section}.{name}", name) for name in names], known)


def check_patterns(section: str, patterns: Iterable[str], what: str, known: list[str]) -> None:
    """Each key of a section is a known name, or a pattern that matches one."""
    unused = (key for key in patterns if not any(fnmatchcase(name, key) for name in known))
    check_keys(section, unused, what, known)


def check_devices(section: str, lists: Iterable[tuple[str, Iterable[str]]], tree: Tree) -> None:
    """The lists of a section name devices, each at most once."""
    placed = _placed(section, lists)
    refuse_unknown("device", placed, tree.devices)
    refuse_duplicates("device", placed)


def check_homes(homes: Mapping[str, Iterable[str]], tree: Tree) -> None:
    """`data.homes` has each device once."""
    check_devices("data.homes", homes.items(), tree)
    if missing := {*tree.devices}.difference(*homes.values()):
        raise wrong(f"data.homes: {min(missing)} is missing")


def check_reach(reach: Mapping[str, Iterable[str]], tree: Tree) -> None:
    """No edge has more devices than it can hold, and each device reaches its own edge."""
    for key, _, _, edge in tree.inner:
        if edge.capacity is not None and edge.capacity < len(edge.devices):
            raise wrong(f"{key}.capacity: {edge.name} has {len(edge.devices)} devices")
    check_keys("reach", reach, "device", tree.devices)
    refuse_unknown("edge", _placed("reach", reach.items()), [*tree.clusters])
    for device, reached in reach.items():
        if (edge_name := tree.parent_of(device)) not in reached:
            raise wrong(f"reach.{device}: should include its own edge, {edge_name}")


def check_speeds(speeds: Mapping[str, str], tree: Tree) -> None:
    """Each key of `speeds` matches a device, and each device has one speed."""
    check_patterns("speeds", speeds, "device", tree.devices)
    for name in tree.devices if speeds else ():
        try:
            gradient_seconds(speeds, name)
        except ValueError as error:
            raise wrong(f"speeds: {error}") from None
