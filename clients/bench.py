"""`hierfl device --bench`: measures the speed of this machine as a device."""

from __future__ import annotations

import platform
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from time import perf_counter

import numpy as np

from hierfl.algorithms.base import Step
from hierfl.algorithms.schedule import encode_learning_rate
from hierfl.clients.device import TrainingDevice
from hierfl.config import Config
from hierfl.learning.runtime.torch_settings import get_torch_thread_count
from hierfl.learning.training.node_data import load_node_data, require_facts
from hierfl.learning.training.setup import make_trainer
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.link import link_pb2 as pb
from hierfl.planning.forecast import forecast_traffic
from hierfl.planning.plan import RunPlan, make_plan
from hierfl.process.core_shares import count_own_cores
from hierfl.process.resources import count_usable_cores, read_peak_memory
from hierfl.protocol.messages import Base
from hierfl.protocol.vectors import vector_to_bytes
from hierfl.tls.policy import is_loopback_address
from hierfl.units import format_bytes, format_count, format_duration

MEASUREMENT_S = 3.0
"""The duration of each measurement (gradients, votes), in seconds."""

EDGE_TIME_PER_BALLOT_S = 0.9e-3
"""An edge's time per device and step, with the exchange over loopback, as measured by
`benchmarks.speed.step` on a machine that is much faster than a Raspberry Pi."""


@dataclass(frozen=True)
class DeviceBenchmark:
    """The measured speed of a device.

    Attributes:
        parameter_count: the number of the model's parameters.
        batch_size: the number of samples in a minibatch.
        gradient_s: seconds per gradient of one minibatch.
        vote_s: seconds per vote: applying a decision, gradients, ballot.
        step_s: estimated seconds per step of the federation, if all devices are like this one and
            links take no time; without the cloud's part of a round.
        sent_bytes_per_step: payload bytes that the device sends per step, averaged over the run.
        received_bytes_per_step: payload bytes that the device receives per step.
        peak_memory_bytes: peak memory of this process, bytes.
        threads: the device's number of threads, with which the times above were measured.
        gradient_s_by_threads: seconds per gradient with one thread, with `threads` threads, and on
            all cores.
    """

    parameter_count: int
    batch_size: int
    gradient_s: float
    vote_s: float
    step_s: float
    sent_bytes_per_step: float
    received_bytes_per_step: float
    peak_memory_bytes: int
    threads: int = 1
    gradient_s_by_threads: Mapping[int, float] = field(default_factory=dict)


def benchmark_device(config: Config, name: str, seconds: float) -> DeviceBenchmark:
    """Measure a device's gradient and vote times on its data, without any connection.

    Raises:
        HierflError: for any expected error.
    """
    config.tree.parent_of(name)  # refuses a name that no device has
    data = load_node_data(config, name)
    trainer = make_trainer(config, name, data, require_facts(data))
    rng = np.random.Generator(np.random.PCG64(config.seed))
    model = trainer.model
    threads = model.threads or get_torch_thread_count()
    gradient_s = {}
    for count in sorted({1, threads, count_own_cores()}):
        model.threads = count
        gradient_s[count] = _measure_median_seconds(lambda: trainer.compute_gradient(rng), seconds)
    model.threads = threads
    plan = make_plan(config, model.layout, model.buffer_layout.d)
    # Masking needs the keys of other devices, so the benchmark runs without it.
    unmasked_config = config.model_copy(update={"privacy": None}) if config.is_masked else config
    votes = _generate_ballots(
        unmasked_config,
        name,
        make_plan(unmasked_config, model.layout, model.buffer_layout.d),
        trainer,
    )
    vote_s = _measure_median_seconds(lambda: next(votes), seconds)
    devices = len(config.tree.devices)
    steps = config.steps_after(config.algorithm.rounds)
    sent = forecast_traffic(config, plan).sum_payload_bytes()
    return DeviceBenchmark(
        model.layout.d,
        trainer.batch_size,
        gradient_s[threads],
        vote_s,
        estimate_step_seconds(config, vote_s, threads),
        sent["device_up"] / (steps * devices),
        sent["device_down"] / (steps * devices),
        read_peak_memory(),
        threads,
        gradient_s,
    )


def estimate_step_seconds(config: Config, vote_s: float, threads: int = 1) -> float:
    """Estimate the seconds per step of the federation, if each device takes `vote_s` to vote.

    If all nodes run on one machine, they share its cores.
    """
    clusters = [len(names) for names in config.tree.clusters.values()]
    if is_single_machine(config):
        devices_at_once = max(1.0, count_usable_cores() / threads)
        return (vote_s + EDGE_TIME_PER_BALLOT_S) * max(1.0, sum(clusters) / devices_at_once)
    return vote_s + EDGE_TIME_PER_BALLOT_S * max(clusters)


def is_single_machine(config: Config) -> bool:
    """Return whether all addresses of the federation are loopback addresses."""
    return all(map(is_loopback_address, config.addresses().values()))


def _generate_ballots(
    config: Config, name: str, plan: RunPlan, trainer: DeviceTrainer
) -> Iterator[pb.Ballot]:
    """Yield the device's ballots, step by step, as the only device of an edge."""
    device = TrainingDevice(name, config, plan, trainer)
    algorithm = plan.algorithm
    lr = np.float32(config.algorithm.lr)
    base = Base(
        encode_learning_rate(lr),
        model=vector_to_bytes(trainer.model.weights),
        buffers=vector_to_bytes(trainer.model.buffers()),
    )
    while True:
        device.apply_base(1, base)
        edge = algorithm.edge_round(algorithm.edge_state(), [trainer.examples])
        request = pb.StepRequest(round=1, step=1, examples=trainer.examples, devices=1)
        for step in range(1, config.algorithm.edge_steps + 1):
            ballot = device.vote(request)
            assert isinstance(ballot, pb.Ballot), "the device has missed no decision"
            yield ballot
            if ballot.abstains:
                break
            edge.add(0, ballot.ballot)
            decision = edge.decide(Step(config.seed, "edge", 1, step, lr))
            request = pb.StepRequest(round=1, step=step + 1, after=step - 1, decisions=[decision])


def _measure_median_seconds(function: Callable[[], object], seconds: float) -> float:
    """Return the median duration of a call, repeated for `seconds` and at least ten times."""
    function()  # the first call fills caches
    times: list[float] = []
    end = perf_counter() + seconds
    while len(times) < 10 or perf_counter() < end:
        start = perf_counter()
        function()
        times.append(perf_counter() - start)
    return float(np.median(times))


def format_benchmark(config: Config, name: str, benchmark: DeviceBenchmark) -> list[str]:
    """Return the results of a device's benchmark as lines of text."""
    rate = 1 / benchmark.step_s
    settings = config.algorithm
    steps = config.steps_after(settings.rounds)
    devices = len(config.tree.devices)
    cores = format_count(count_usable_cores(), "core")
    parameters = format_count(benchmark.parameter_count, "parameter")
    where = (
        f"all {format_count(devices, 'device')} on {cores} like these"
        if is_single_machine(config)
        else "all devices like this one"
    )
    return [
        f"{name}: {config.model_name} of {parameters}, batch {benchmark.batch_size}, "
        f"{format_count(benchmark.threads, 'torch thread')}, {platform.machine()}",
        f"gradient  {_format_duration(benchmark.gradient_s)}"
        + _compare_threads(benchmark.gradient_s_by_threads),
        f"vote      {_format_duration(benchmark.vote_s)}: {settings.name}, "
        "with its gradients and a decision",
        f"sends     {_format_traffic(benchmark.sent_bytes_per_step, rate)}",
        f"receives  {_format_traffic(benchmark.received_bytes_per_step, rate)}",
        f"pace      {rate:.1f} steps/s at best, {where} and no network delay; "
        f"{format_count(steps, 'step')} in {format_duration(steps * benchmark.step_s)}",
        f"memory    {format_bytes(benchmark.peak_memory_bytes)} at its peak",
    ]


def _compare_threads(gradient_s: Mapping[int, float]) -> str:
    """Return a gradient's time for each number of threads; "" on a single core."""
    if len(gradient_s) < 2:
        return ""
    times = (f"{1000 * gradient_s[count]:.1f} ms with `threads: {count}`" for count in gradient_s)
    return f"; {', '.join(times)}"


def _format_duration(seconds: float) -> str:
    return f"{1000 * seconds:.1f} ms, {1 / seconds:.1f} a second"


def _format_traffic(bytes_per_step: float, rate: float) -> str:
    bytes_per_second = bytes_per_step * rate
    return (
        f"{format_bytes(bytes_per_step)} a step; {format_bytes(bytes_per_second)}/s at that pace, "
        f"{bytes_per_second * 8e-6:.2f} Mbit/s"
    )


def run_benchmark(config: Config, name: str) -> None:
    """Benchmark the named device on this machine, and print the results."""
    print("\n".join(format_benchmark(config, name, benchmark_device(config, name, MEASUREMENT_S))))
