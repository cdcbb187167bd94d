"""Formats the title and the final summary of a run as lines of text."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path

from hierfl.cloud.metrics import worst_text
from hierfl.cloud.views.result_commands import format_predict_command, suggest_copying_results
from hierfl.config import Config
from hierfl.config.titles import prefix_with_name
from hierfl.file_names import RunFiles
from hierfl.findings import Finding, format_finding
from hierfl.link.vote_counts import VoteCounts, read_vote_counts
from hierfl.planning.forecast import TrafficForecast, format_compression_ratio
from hierfl.protocol.group_kinds import describe_split
from hierfl.quoting import escape_unprintable
from hierfl.records.baseline import format_baseline_lines
from hierfl.records.metrics import NOISE_SUFFIX, Figures, Worst, figures_text
from hierfl.records.run_models import prefers_best_model
from hierfl.records.summary import Summary
from hierfl.report.headline import MIN_SAVING_RATIO
from hierfl.runs.adaptation_record import (
    AdaptationRecord,
    parse_adaptation_record,
)
from hierfl.runs.device_shares import describe_seldom_heard_devices
from hierfl.runs.model_choice import ModelChoice
from hierfl.runs.outcome import RunOutcome
from hierfl.runs.pace_advice import format_pace_advice
from hierfl.runs.privacy_records import format_privacy_budget
from hierfl.runs.savings import choose_payload_baseline
from hierfl.units import (
    format_bytes,
    format_count,
    format_duration,
    format_latency,
    format_metric,
)


def format_title(config: Config, forecast: TrafficForecast | None) -> str:
    """Return a line with the federation's name, algorithm, model and size."""
    size = f" ({format_count(forecast.d, 'parameter')})" if forecast else ""
    nodes = " and ".join(config.tree.shape)
    training = f"{config.algorithm.name} trains {config.model_name}{size} on {nodes}"
    return prefix_with_name(config, training)


def format_metrics(metrics: Figures, worst: Worst | None = None) -> str:
    """Return the model's and the worst device's metrics, with commas; "" if there are none."""
    return ", ".join(filter(None, [figures_text(metrics, ", "), worst_text(worst)]))


def format_summary_lines(
    summary: Summary,
    folder: Path,
    config: Config | None = None,
    next_steps: Sequence[str] = (),
    *,
    has_warnings: bool = True,
) -> Iterator[str]:
    """Yield a run's summary: four questions with their answers, the model's hash and the folder.

    Scripts read the last two lines. For a reader on another machine, `next_steps` replaces the
    commands that use the folder, and the folder's line is left out. The page, which shows the
    warnings by themselves, turns off `has_warnings`.
    """
    record = parse_adaptation_record(summary.adaptation)
    outcome = RunOutcome(folder, summary)
    findings = outcome.findings if has_warnings else []
    answers = {
        "How good is the model?": _describe_quality(summary, outcome, findings, config, record),
        "Did federating help?": _describe_benefit(summary, config, record),
        "What did it cost?": _describe_cost(summary, config),
        "What next?": chain(
            next_steps or _suggest_commands(summary, folder, config, record),
            filter(None, [summary.algorithm_advice]),
            map(str, format_pace_advice(summary)),
        ),
    }
    yield ""
    for question, lines in answers.items():
        yield question
        yield from (f"  {line}" for line in lines)
    yield ""
    weights = "last round's weights" if outcome.has_earlier_best else "final weights"
    yield f"This SHA-256 of the {weights} shows whether two runs have ended the same:"
    yield f"model {summary.model_sha256}"
    if not next_steps:
        yield f"results: {folder}"


def _describe_quality(
    summary: Summary,
    outcome: RunOutcome,
    findings: Sequence[Finding],
    config: Config | None,
    record: AdaptationRecord | None,
) -> Iterator[str]:
    folder = outcome.folder
    subject = "It"
    if config is not None and config.personal:  # the run folder's weights lack these parameters
        subject = "With each device's personal parameters and on its own samples, it"
    if summary.is_unjudged:
        yield "That is not known, so it is not used."
    elif model := outcome.model:
        when = ""
        if outcome.has_earlier_best:
            use = "" if summary.worse_than_former or summary.usable_by else ", which `predict` uses"
            when = f" in its best round ({model.round}){use}"
        elif model.round != summary.rounds:
            when = f" after round {model.round}"
        yield _describe_metrics(model.metrics, when, subject)
        if model.coverage:
            split = f" (held out: {describe_split(summary.split)})" if summary.split else ""
            yield f"It was evaluated on {model.coverage.describe(summary.devices)}{split}."
        yield from format_baseline_lines(folder, model.round, model.metrics)
    if config is not None and config.personal and summary.figures:
        yield "No single model has this score: on other devices' samples, each can be far worse."
    if summary.privacy and any(name.endswith(NOISE_SUFFIX) for name in summary.figures):
        yield "+/- is the standard deviation of the noise that privacy adds to a metric"
    if record and record.false_alarms:
        yield from record.format_lines()
    yield from map(escape_unprintable, summary.conversions or ())
    yield from map(format_finding, findings)
    are_late = config is not None and config.quorum.counts_late_ballots
    if seldom := describe_seldom_heard_devices(summary.shares, are_late):
        yield f"note: {seldom}"
    best_option = "best=True" if summary.usable_by else "`predict`"
    better = ModelChoice(folder).describe_better_model(best_option)
    # A worse run has its own warning.
    if better and not (summary.worse_than_former or prefers_best_model(folder)):
        yield f"note: {better}"


def _describe_metrics(metrics: Figures, when: str = "", subject: str = "It") -> str:
    if not metrics:
        return "It was not evaluated."
    if "mse" in metrics and len({format_metric("", metrics.get(n)) for n in ("mse", "loss")}) == 1:
        repeated = ("loss", f"loss{NOISE_SUFFIX}")
        metrics = {name: value for name, value in metrics.items() if name not in repeated}
    return f"{subject} reaches {format_metrics(metrics)}{when}."


def _describe_benefit(
    summary: Summary, config: Config | None, record: AdaptationRecord | None
) -> Iterator[str]:
    if summary.devices == 1:
        yield "Only one device took part, so it had no others to learn from."
        if record and record.own_model_count:
            yield f"The {record.describe_metric(['common', 'used'])}."
    elif record.false_alarms if record else config and config.evaluate.false_alarms:
        yield "That is not measured for anomaly detection, which trains on normal data only."
    elif record is None:
        yield "This run did not compare with training alone; `adapt: {alone: true}` does."
    else:
        yield from record.format_lines()


def _describe_cost(summary: Summary, config: Config | None) -> Iterator[str]:
    yield (
        f"Training took {format_duration(summary.wall_s)}"
        f"{' of simulated time' if summary.simulated else ''} for "
        f"{format_count(summary.rounds, 'round')} ({format_count(summary.steps, 'step')})."
    )
    if summary.idle_cores:
        yield summary.idle_cores
    if summary.stopped:
        yield f"It stopped early: {summary.stopped}."
    if summary.network_bytes:
        verb = "would carry about" if summary.network_estimated else "carried"
        yield f"The network {verb} {_format_network_bytes(summary.network_bytes, summary)}."
    if sent := sum(summary.bytes.values()):
        full = sum(summary.float32.values())
        saving = ""
        if full >= MIN_SAVING_RATIO * sent:
            ratio = format_compression_ratio(full, sent)
            saving = f", {ratio} less than the same messages in float32 ({format_bytes(full)})"
        yield f"The payload was {format_bytes(sent)}{saving}."
    if summary.wire is not None:  # on a testbed
        yield f"{'':<12}{'payload':>9}{'messages':>11}{'wire':>11}"
        for link, wire in summary.wire.items():
            payload = format_bytes(summary.bytes[link])
            messages = format_bytes(summary.messages[link])
            yield f"{link.replace('_', ' '):<12}{payload:>9}{messages:>11}{format_bytes(wire):>11}"
    yield from _describe_faults(summary)
    if summary.privacy:
        yield f"privacy: {format_privacy_budget(summary.privacy, config)}"


def format_faults(faults: Mapping[str, int]) -> str:
    """Return the counts of `Summary.faults` that are not 0.

    >>> format_faults({"reconnects": 2, "restarts": 1, "rejected": 0, "late": 3})
    '2 reconnects, 1 restart, 3 late'
    """
    return ", ".join(
        f"{count:,} {kind.removesuffix('s') if count == 1 else kind}"
        for kind, count in faults.items()
        if count
    )


def _describe_faults(summary: Summary) -> Iterator[str]:
    if faults := format_faults(summary.faults):
        yield f"faults: {faults}"


def _suggest_commands(
    summary: Summary, folder: Path, config: Config | None, record: AdaptationRecord | None
) -> Iterator[str]:
    has_own_models = (record and record.own_model_count) or (config and config.has_device_models)
    # The folder of repeated runs selects the model that was kept.
    run = folder.parent if summary.worse_than_former else folder
    if summary.usable_by is None:
        command = format_predict_command(run, config, bool(has_own_models))
        yield f"Apply it to new data: {command}"
    else:
        option = ", best=True" if (run / RunFiles.BEST_WEIGHTS).is_file() else ""
        option = ", name=DEVICE" if has_own_models else option
        call = "predict(inputs)" if summary.usable_by == "predict" else "model(standardizes=True)"
        yield f"Use it in Python: hierfl.load_model({str(run)!r}{option}).{call}"
    yield f"See charts and details: {folder / RunFiles.REPORT}"
    yield from suggest_copying_results(run)


def format_traffic_lines(summary: Summary) -> list[str]:
    """Return a Flower app's IP bytes, each link's payload and saving, its votes and faults."""
    votes = read_vote_counts(summary.optimizer_votes)
    lines = [*_describe_network_bytes(summary), *_compare_app_payload(summary)]
    sent = sum(summary.bytes.values())
    full = sum(summary.float32.values())
    if 0 < 2 * sent < full and not votes.steps:  # ballots would pass for compressed models
        lines.append(f"{32 * sent / full:.2f} bits per coordinate")
    lines += [f"votes: {line}" for line in format_vote_lines(votes, summary.parameters)]
    return [*lines, *_describe_faults(summary)]


def _compare_app_payload(summary: Summary) -> Iterator[str]:
    baseline = choose_payload_baseline(summary.to_json(), is_app=True)
    sent = {**summary.bytes, "total": sum(summary.bytes.values())}
    full = {**baseline.bytes, "total": sum(baseline.bytes.values())}
    if not sent["total"]:
        return
    yield f"payload, compared with {baseline.description}:" if full["total"] else "payload:"
    for link in filter(sent.get, sent):
        line = f"{link.replace('_', ' '):<12}{format_bytes(sent[link]):>9}"
        if full.get(link):
            ratio = format_compression_ratio(full[link], sent[link])
            line += f"  ({baseline.label}: {format_bytes(full[link])}, {ratio})"
        yield line
    if summary.plain_bytes and sent["total"] >= MIN_SAVING_RATIO * full["total"] > 0:
        multiple = sent["total"] / full["total"]
        yield f"no saving: that is {multiple:.1f} times the plain app's payload"


def format_vote_lines(votes: VoteCounts, parameters: int) -> list[str]:
    """Return what the votes of a Flower app with so many parameters have cost; [] without any."""
    if not (votes.steps and votes.node_rounds):
        return []
    sent = votes.bytes_up + votes.bytes_down
    share = sent // votes.node_rounds
    lines = [
        f"{format_count(votes.steps, 'vote')} of all nodes, with {format_bytes(sent)} of payload",
        f"per node and round, {format_count(round(votes.steps / votes.node_rounds), 'vote')}, "
        f"{format_bytes(share)}, and {format_latency(votes.wait_us / 1e6 / votes.node_rounds)} of "
        "waiting for other nodes",
    ]
    if fedavg := 2 * 4 * parameters:  # a float32 model each way
        lines.append(
            f"that comes on top of the models, and is {share / fedavg:.2f} times the bytes of "
            "uncompressed FedAvg"
        )
    return lines


def _describe_network_bytes(summary: Summary) -> Iterator[str]:
    if network := summary.network_bytes:
        label = "network (estimated)" if summary.network_estimated else "network"
        yield f"{label}: {_format_network_bytes(network, summary)}"


def _format_network_bytes(network: Mapping[str, int], summary: Summary) -> str:
    devices = summary.connected_devices or summary.devices
    total = format_bytes(sum(network.values()))
    device = (network["device_up"] + network["device_down"]) // max(devices, 1)
    return f"{total} with all headers, {format_bytes(device)} for each device"
