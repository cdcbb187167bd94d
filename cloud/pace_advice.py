"""Finds out whether a run has waited for slow devices' gradients, and which batch sizes would help.

Nothing changes during the run: the topology fixes the sizes, so that the run can be repeated.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from decimal import Decimal
from statistics import median_low
from typing import Any, TypeVar

from hierfl.cloud.metrics import Summary
from hierfl.config import CLOUD, Config
from hierfl.config.boards import list_boards
from hierfl.config.quantities import parse_delay_us, resolve_gradient_time_s
from hierfl.planning.batch_sizes import FIXED_SAMPLES, ProcessWork, balance_batch_sizes
from hierfl.planning.link_timing import parse_link_rate
from hierfl.process.resources import count_usable_cores
from hierfl.runs.work_history import WorkHistory
from hierfl.tls.policy import is_loopback_address

T = TypeVar("T")

MIN_MEASURED_ROUNDS = 3
"""Advice needs three rounds; with fewer, the warm-up or one disturbance would decide."""

MIN_TIME_RATIO = 1.5
"""A device counts as slow if its gradients take 1.5 times the faster devices' time.

Below that ratio, a device is late for its link or its number of steps rather than for its batch.
"""

MIN_SAVED_SHARE = 0.1
"""The advice is given only if it is expected to save more than a tenth of the run's time.

The saving is an estimate from measured times, so a smaller saving is not worth new batch sizes.
"""


def advise_on_batch_sizes(
    config: Config,
    local_steps: int,
    recent: WorkHistory | None,
    summary: Summary,
    examples: Mapping[str, int] | None = None,
) -> dict[str, Any] | None:
    """Return `Summary.batch_advice`; None if other batch sizes would not clearly shorten the run.

    Args:
        config: the run's configuration.
        local_steps: the number of gradients for one ballot.
        recent: the measured times of a run of real processes; None: there are none.
        summary: the run's summary.
        examples: the devices' numbers of samples, where they are known; no batch is larger.
    """
    if not _may_change_batch_sizes(config):
        return None
    examples = examples or {}
    present = {name: config.algorithm.batch_size_of(name) for name in config.tree.devices}
    present = _limit_sizes(present, examples)
    algorithm = config.algorithm.model_copy(update={"batch_size": present})
    config = config.model_copy(update={"algorithm": algorithm})
    processes = _list_work(config, local_steps, recent, summary)
    if len(processes) < 2:
        return None
    sizes = balance_batch_sizes(processes)
    expected_s = _estimate_round_s(config, processes, sizes, recent)
    slowest = max(processes, key=lambda work: work.compute_s + work.other_s)
    saved_s = (slowest.compute_s + slowest.other_s - expected_s) * summary.rounds
    faster_s = [work.step_s for work in processes if work.estimate_time_factor(sizes) > 1]
    if saved_s <= MIN_SAVED_SHARE * summary.wall_s or not faster_s:
        return None
    usual_s = median_low(faster_s)
    if slowest.step_s < MIN_TIME_RATIO * usual_s:  # it is late for its link, or has more steps
        return None
    awaited = _list_awaited_work(processes, sizes, usual_s)
    advice = {
        "awaited": [name for work in awaited for name in work.batch_sizes],
        "time_ratio": round(awaited[0].step_s / usual_s, 1),
        "saved_share": round(min(saved_s / summary.wall_s, 1.0), 2),
        "batch_size": _name_exceptions(present | _limit_sizes(sizes, examples)),
    }
    if config.is_simulated and not config.has_sample_speeds:
        advice["speeds"] = _name_exceptions({name: _split_speed(config, name) for name in present})
    return advice


def _may_change_batch_sizes(config: Config) -> bool:
    """Return whether a run has no privacy noise and no boards, and waits for all its devices."""
    return not config.is_noisy and not list_boards(config.tree) and _waits_for_all_devices(config)


def _list_work(
    config: Config, local_steps: int, recent: WorkHistory | None, summary: Summary
) -> list[ProcessWork]:
    """Return the simulated or measured work of each process of devices; [] if it is unknown."""
    if config.is_simulated:
        return _list_simulated_work(config, local_steps, summary)
    if recent is not None and summary.rounds >= MIN_MEASURED_ROUNDS:
        return _list_measured_work(config, recent)
    return []


def _estimate_round_s(
    config: Config,
    processes: Sequence[ProcessWork],
    sizes: Mapping[str, int],
    recent: WorkHistory | None,
) -> float:
    """Return the seconds that a round would take with the batch sizes `sizes`."""
    expected_s = max(
        work.compute_s * work.estimate_time_factor(sizes) + work.other_s for work in processes
    )
    if recent is not None and all(map(is_loopback_address, config.addresses().values())):
        expected_s = max(expected_s, _estimate_cpu_s(processes, sizes, recent))
    return expected_s


def _list_awaited_work(
    processes: Sequence[ProcessWork], sizes: Mapping[str, int], usual_s: float
) -> list[ProcessWork]:
    """Return the slow processes that the batch sizes `sizes` speed up, the slowest first.

    A process is slow if its step takes at least `MIN_TIME_RATIO` times `usual_s` seconds.
    """
    return [
        work
        for work in sorted(processes, key=lambda work: -work.step_s)
        if work.estimate_time_factor(sizes) < 1 and work.step_s >= MIN_TIME_RATIO * usual_s
    ]


def _limit_sizes(sizes: Mapping[str, int], examples: Mapping[str, int]) -> dict[str, int]:
    return {name: min(size, examples.get(name) or size) for name, size in sizes.items()}


def _waits_for_all_devices(config: Config) -> bool:
    """Return whether the slowest device sets the time of each round.

    Otherwise the larger batches of the other devices could make the run longer.
    """
    quorum = config.quorum
    return (
        (quorum.devices == 1 or quorum.wait_for_slow_devices is True)
        and (quorum.edges == 1 or quorum.wait_for_slow_edges is True)
        and not config.algorithm.samples_devices
        and config.algorithm.round_time is None
    )


def _group_by_process(config: Config, devices: Sequence[str]) -> list[dict[str, int]]:
    """Return the batch sizes of some devices, with one mapping for each process."""
    hosts = {name: host for host, names in config.hosts.items() for name in names}
    groups: dict[str, dict[str, int]] = {}
    for name in devices:
        groups.setdefault(hosts.get(name, name), {})[name] = config.algorithm.batch_size_of(name)
    return [*groups.values()]


def _count_steps(config: Config) -> dict[str, int]:
    """Return each device's number of steps in a round of the cloud."""
    return {
        device: inner.rounds * config.algorithm.edge_steps
        for inner in config.tree.inner
        for device in inner.node.devices
    }


def _sum_paths(config: Config, own_s: Mapping[str, float]) -> dict[str, float]:
    """Return, for each node, its own seconds plus the seconds of its edge and regions."""
    total_s = {CLOUD: 0.0}
    for parent, children in config.tree.children.items():  # parents before their children
        total_s |= {child: total_s[parent] + own_s[child] for child in children}
    return total_s


def _list_measured_work(config: Config, recent: WorkHistory) -> list[ProcessWork]:
    """Return the work of the devices that have taken part; [] if a part of it is unknown."""
    tree = config.tree
    devices = [name for name in tree.devices if recent.has_node(name)]
    step_s = {name: recent.find_usual_s(name, "step_s") for name in devices}
    hosted = {name for names in config.hosts.values() for name in names}
    # Earlier releases do not report their steps, and only `hosts` tells who shares a process.
    if not all(step_s.values()) or recent.sharing_devices - hosted:
        return []
    own_s = {name: recent.find_usual_s(name, "transfer_s") for name in tree.roles}
    for parent in tree.children:
        own_s[parent] += recent.find_usual_s(parent, "compute_s")
    other_s = _sum_paths(config, own_s)
    steps = _count_steps(config)
    return [
        ProcessWork(
            sizes,
            compute_s=sum(steps[name] * step_s[name] for name in sizes),
            other_s=max(other_s[name] for name in sizes),
            steps=max(steps[name] for name in sizes),
        )
        for sizes in _group_by_process(config, devices)
    ]


def _estimate_cpu_s(
    processes: Sequence[ProcessWork], sizes: Mapping[str, int], recent: WorkHistory
) -> float:
    """Return the least seconds of a round with new sizes, if all devices share this machine."""
    cpu_s = 0.0
    for work in processes:
        used_s = sum(recent.find_usual_s(name, "cpu_s") for name in work.batch_sizes)
        cpu_s += min(used_s, work.compute_s) * work.estimate_time_factor(sizes)
    return cpu_s / count_usable_cores()


def _list_simulated_work(config: Config, local_steps: int, summary: Summary) -> list[ProcessWork]:
    """Return the devices' work by `speeds` and `links`; [] if a gradient takes no time."""
    tree = config.tree
    devices = [name for name in tree.devices if name not in tree.later]
    gradient_s = {name: config.gradient_time_of(name) for name in devices}
    if not all(gradient_s.values()):
        return []
    steps = _count_steps(config)
    own_s = {
        name: _estimate_link_s(config, name, steps.get(name, 1), summary) for name in tree.roles
    }
    other_s = _sum_paths(config, own_s)
    return [
        ProcessWork(
            sizes,
            compute_s=sum(steps[name] * local_steps * gradient_s[name] for name in sizes),
            other_s=max(other_s[name] for name in sizes),
            steps=max(steps[name] for name in sizes),
            fixed_samples=max(_count_fixed_samples(config, name) for name in sizes),
        )
        for sizes in _group_by_process(config, devices)
    ]


def _estimate_link_s(config: Config, node: str, exchanges: int, summary: Summary) -> float:
    """Return the seconds for which a round uses a node's link, with its tier's mean payload."""
    role = config.tree.roles[node]
    if role == "cloud":
        return 0.0
    link = config.links.of(role, node)
    node_rounds = summary.rounds * (summary.devices if role == "device" else summary.edges)
    up_s = 8 * summary.bytes[f"{role}_up"] / parse_link_rate(link.up)
    down_s = 8 * summary.bytes[f"{role}_down"] / parse_link_rate(link.down)
    delay_s = parse_delay_us(link.delay) / 1e6 if link.delay else 0.0
    return (up_s + down_s) / node_rounds + 2 * delay_s * exchanges


def _count_fixed_samples(config: Config, device: str) -> float:
    """Return the fixed part of a simulated gradient in samples; assumed if `speeds` has none."""
    if not config.has_sample_speeds:
        return FIXED_SAMPLES
    fixed_s = resolve_gradient_time_s(config.speeds, device, 0)
    sample_s = resolve_gradient_time_s(config.speeds, device, 1) - fixed_s
    return fixed_s / sample_s if sample_s else math.inf


def _split_speed(config: Config, device: str) -> str:
    """Return a device's present time as a value of `speeds`, with `FIXED_SAMPLES` fixed."""
    samples = FIXED_SAMPLES + config.algorithm.batch_size_of(device)
    sample_ms = 1000 * config.gradient_time_of(device) / samples
    return f"{_format_ms(FIXED_SAMPLES * sample_ms)} + {_format_ms(sample_ms)}/sample"


def _format_ms(milliseconds: float) -> str:
    """Return a time with three significant digits, and without an exponent."""
    return f"{Decimal(f'{milliseconds:.3g}'):f}ms"


def _name_exceptions(values: Mapping[str, T]) -> dict[str, T]:
    """Return values by device as a mapping in which `*` stands for the most common value.

    >>> _name_exceptions({"a": 8, "b": 64, "c": 64})
    {'*': 64, 'a': 8}
    """
    usual = Counter(values.values()).most_common(1)[0][0]
    return {"*": usual} | {name: value for name, value in values.items() if value != usual}
