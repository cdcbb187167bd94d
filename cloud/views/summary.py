"""Formats the title and the final summary of a run as lines of text."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from hierfl.cloud.metrics import Figures, Summary, Worst, figures_text, worst_text
from hierfl.config import Config
from hierfl.config.paths import prefers_best_model
from hierfl.planning.forecast import TrafficForecast, format_compression_ratio
from hierfl.protocol.group_kinds import describe_split
from hierfl.quoting import escape_unprintable
from hierfl.runs.adaptation_record import format_adaptation_lines
from hierfl.runs.baseline_file import format_baseline_lines
from hierfl.runs.coverage import Coverage
from hierfl.runs.metric_keys import NOISE_SUFFIX
from hierfl.runs.model_choice import ModelChoice, read_best_evaluation
from hierfl.runs.privacy_records import format_privacy_budget
from hierfl.units import format_bytes, format_count, format_duration, join_names


def format_title(config: Config, forecast: TrafficForecast | None) -> str:
    """Return a line with the federation's name, algorithm, model and size."""
    model = config.model_name + (f" (d = {forecast.d:,})" if forecast else "")
    nodes = " and ".join(config.tree.shape)
    return f"{config.name}: {config.algorithm.name} with {model}, {nodes}"


def format_metrics(metrics: Figures, worst: Worst | None = None) -> str:
    """Return the model's and the worst device's metrics, with commas; "" if there are none."""
    return ", ".join(filter(None, [figures_text(metrics, ", "), worst_text(worst)]))


def format_summary_lines(
    summary: Summary, folder: Path, config: Config | None = None
) -> Iterator[str]:
    """Yield the lines of a run's summary."""
    if summary.stopped:
        yield f"stopped early: {summary.stopped}"
    metrics = format_metrics(summary.figures, summary.worst)
    yield (
        f"{metrics and f'{metrics} after '}{format_count(summary.rounds, 'round')}, "
        f"{format_count(summary.steps, 'step')}, {format_duration(summary.wall_s)}"
        f"{' simulated' if summary.simulated else ''} ({summary.steps_per_s:.1f} steps/s)"
    )
    yield from _describe_private_metrics(summary)
    if summary.absences:
        yield summary.absences
    best = read_best_evaluation(folder) if summary.best else None
    if best is None or best[0] == summary.rounds:
        yield from format_baseline_lines(folder, summary.rounds, summary.figures)
    else:
        use = "" if summary.worse_than_former else ", which `predict` uses"
        yield f"the best model{use}: {format_metrics(best[1])} after round {best[0]}"
        yield from format_baseline_lines(folder, *best, kind="best")
    if counts := summary.evaluated_on:
        coverage = Coverage(counts["devices"], counts["samples"])
        yield f"evaluated on {coverage.describe(summary.devices)}"
    if summary.split:
        yield f"held out: {describe_split(summary.split)}"
    yield from format_adaptation_lines(summary.adaptation)
    yield from format_traffic_lines(summary)
    if summary.wire is not None:  # on a testbed
        yield f"{'':<12}{'payload':>9}{'messages':>11}{'wire':>11}"
        for link, wire in summary.wire.items():
            payload = format_bytes(summary.bytes[link])
            messages = format_bytes(summary.messages[link])
            yield f"{link.replace('_', ' '):<12}{payload:>9}{messages:>11}{format_bytes(wire):>11}"
    if faults := [f"{count} {kind}" for kind, count in summary.faults.items() if count]:
        yield f"faults: {', '.join(faults)}"
    if summary.unchanged:
        names = join_names([escape_unprintable(name) for name in summary.unchanged])
        yield f"warning: these parameters have not changed, as if they had no gradient: {names}"
    better = ModelChoice(folder).describe_better_model("`predict` uses it, and --best")
    # A worse run has its own warning.
    if better and not (summary.worse_than_former or prefers_best_model(folder)):
        yield better
    if summary.privacy:
        yield f"privacy: {format_privacy_budget(summary.privacy, config)}"
    yield f"model {summary.model_sha256}"
    yield f"results: {folder}"


def _describe_private_metrics(summary: Summary) -> Iterator[str]:
    if summary.no_metric:
        yield f"warning: {summary.no_metric}"
    if summary.privacy and any(name.endswith(NOISE_SUFFIX) for name in summary.figures):
        yield "+/- is the standard deviation of the noise that privacy adds to a metric"


def format_traffic_lines(summary: Summary) -> list[str]:
    """Return the IP bytes, and a line per link with its payload, compared with float32."""
    sent = summary.bytes
    full = summary.float32
    rows = [(link.replace("_", " "), sent[link], full[link]) for link in sent if sent[link]]
    if rows:
        rows.append(("total", sum(sent.values()), sum(full.values())))
    lines = [*_describe_network_bytes(summary)]
    if rows:
        lines.append("payload, compared with the same messages in float32:")
    for name, payload, float32_payload in rows:
        line = f"{name:<12}{format_bytes(payload):>9}"
        if float32_payload:  # 0 if the payload does not consist of numbers
            ratio = format_compression_ratio(float32_payload, payload)
            line += f"  (float32: {format_bytes(float32_payload)}, {ratio})"
        lines.append(line)
    return lines


def _describe_network_bytes(summary: Summary) -> Iterator[str]:
    if network := summary.network_bytes:
        total = format_bytes(sum(network.values()))
        device = (network["device_up"] + network["device_down"]) // max(summary.devices, 1)
        label = "network (estimated)" if summary.network_estimated else "network"
        yield f"{label}: {total} with all headers, {format_bytes(device)} for each device"
