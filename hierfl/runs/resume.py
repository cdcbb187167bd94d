"""The checks before a run is resumed: same configuration, and no lost state."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence, Set
from pathlib import Path
from typing import Any

from hierfl.config import CLOUD, Config
from hierfl.config.digest import agreed
from hierfl.errors import ConfigError, HierflError
from hierfl.protocol.checkpoint_files import Checkpoints, CheckpointStore
from hierfl.runs.results import read_metrics

METRICS = "metrics.jsonl"
LOST_METRICS = "metrics.lost.jsonl"
"""The new name of metrics.jsonl if the run must start again at round 1."""

ACCEPT = "--accept-loss"

ROUNDS = "algorithm.rounds"


def check(config: Config, folder: Path, nodes: Collection[str], accept_loss: bool) -> list[str]:
    """Check that a run can be resumed with the same result as without an interruption.

    If the cloud's state is lost and `accept_loss` is set, its damaged files are renamed, and the
    run starts again at round 1.

    Args:
        config: the configuration, resolved.
        folder: the run folder.
        nodes: the nodes whose state is in it.
        accept_loss: whether to resume although some state is lost.

    Returns:
        Messages for the user.

    Raises:
        ConfigError: the configuration differs, or some state is lost.
        HierflError: damaged files cannot be renamed.
    """
    if config.app is not None:  # a Flower app resumes from stored replies, not from checkpoints
        return []
    store = CheckpointStore(folder / "checkpoints", CLOUD)
    run = store.current()
    if run is None:
        Checkpoints(folder / "checkpoints", CLOUD).valid_rounds()  # where they were without a RUN
        return _start_again(store, folder, accept_loss)
    files = store.run(run)
    last = files.read(max(files.valid_rounds()))
    assert last is not None
    before, now = dict(last.config), agreed(config)
    if before.get(ROUNDS, 0) < now.get(ROUNDS, 0):  # `folder.change` has allowed more
        before[ROUNDS] = now[ROUNDS]
    if changed := differences(before, now):
        raise ConfigError(
            "--out",
            f"{folder} has a run with another configuration:\n  " + "\n  ".join(changed),
            "Restore these keys to resume it, or start a new run in another folder.",
        )
    messages = _check_metrics(folder / METRICS, last.round - 1, files.rounds())
    is_over = last.round > config.algorithm.rounds
    if not is_over and (lost := _lost_nodes(config, folder, run, last.round, nodes)):
        problem = f"the state of {', '.join(lost)} for round {last.round} is lost or damaged"
        if not accept_loss:
            raise _refused(folder, problem, "These nodes then start from the global model only, "
                           "and the final model will differ.")  # fmt: skip
        messages.append(f"{problem}; continuing without it")
    return messages


def differences(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """Return a line for each key whose value has changed, sorted by key.

    >>> differences({"seed": 1, "algorithm.lr": 0.1}, {"seed": 1, "algorithm.lr": 0.2})
    ['algorithm.lr is 0.2, was 0.1']
    """
    keys = sorted(before.keys() | now.keys())
    changed = [key for key in keys if _shown(before, key) != _shown(now, key)]
    return [f"{key} is {_shown(now, key)}, was {_shown(before, key)}" for key in changed]


def _shown(values: Mapping[str, Any], key: str) -> str:
    return json.dumps(values[key]) if key in values else "absent"


def _lost_nodes(
    config: Config, folder: Path, run: str, cloud: int, nodes: Collection[str]
) -> Sequence[str]:
    """Return the nodes whose state is lost."""
    tree, always = config.tree, _always_there(config)
    names = [name for name in tree.roles if name in nodes and name != CLOUD]
    if not names:
        return []
    states = {name: CheckpointStore(folder / "checkpoints", name).run(run) for name in names}
    rounds = {name: frozenset(state.valid_rounds()) for name, state in states.items()}
    # Other nodes may have old checkpoints or none, because they were not connected.
    lost = {name for name in names if states[name].rounds() and not rounds[name]} - always
    if tree.has_regions:  # below them, round numbers differ from the cloud's
        lost |= {name for name in names if name in always and cloud > 1 and not rounds[name]}
    else:
        clusters = {
            edge: [device for device in devices if device in always]
            for edge, devices in tree.clusters.items()
            if edge in always
        }
        decided = {(edge, kept.round) for edge in clusters if (kept := states[edge].noted())}
        lost |= {*find_lost(clusters, cloud, rounds, decided)}
    return [name for name in names if name in lost]


def find_lost(
    tree: Mapping[str, Sequence[str]],
    cloud: int,
    rounds: Mapping[str, Set[int]],
    decided: Set[tuple[str, int]] = frozenset(),
) -> list[str]:
    """Return the nodes whose state is lost, in the tree's order, if all took part in all rounds.

    A node can resume from a checkpoint of its parent's round or of the round before, or repeat the
    last round with its parent's decisions. Otherwise it gets the whole model from its parent, and
    its momentum or residual is lost. In round 1 there is no such state.

    Args:
        tree: the devices of each edge.
        cloud: the round from which the cloud resumes.
        rounds: those with a valid checkpoint, of all edges and devices.
        decided: the edges that have the decisions of a round on disk, and this round.
    """
    lost = []
    for edge, devices in tree.items():
        at = _resume_round(cloud, rounds[edge])
        if at is None:
            lost.append(edge)
            continue
        late = {device for device in devices if at > 1 and at not in rounds[device]}
        able = {device for device in devices if at - 1 in rounds[device]}
        if (edge, at - 1) not in decided:  # the whole cluster repeats the last round, if it can
            able = able if at - 1 in rounds[edge] else set()
            late = set(devices) if late & able and at - 1 > 1 else late
        out = late - able
        lost += [device for device in devices if device in out]
    return lost


def _resume_round(parent: int, rounds: Set[int]) -> int | None:
    """Return the round from which a node can resume with its parent, or None."""
    first = 1 if parent == 1 else None
    return next((at for at in (parent, parent - 1) if at in rounds), first)


def _always_there(config: Config) -> set[str]:
    """Return the nodes that take part in all rounds, because their parents wait for them."""
    tree, found = config.tree, {CLOUD}
    for parent, children in tree.children.items():  # parents before their children
        if parent in found and parent not in tree.least and config.quorum_of(parent) == 1.0:
            found.update(children)
    return found


def _start_again(store: CheckpointStore, folder: Path, accept_loss: bool) -> list[str]:
    """Prepare a start at round 1; if a run had begun here, only with `accept_loss`."""
    metrics = folder / METRICS
    if not (damaged := store.runs()) and not read_metrics(metrics)[0]:
        return []
    problem = f"all checkpoints of the cloud are {'damaged' if damaged else 'missing'}"
    if not accept_loss:
        raise _refused(folder, problem, "The run then starts again at round 1.")
    try:
        for run in damaged:
            store.run(run).mark_damaged()
        metrics.touch()
        metrics.rename(folder / LOST_METRICS)
    except OSError as error:
        raise HierflError(f"cannot rename {metrics}: {error.strerror}") from None
    return [f"{problem}; starting again at round 1"]


def _check_metrics(metrics: Path, done: int, checkpoints: Sequence[int]) -> list[str]:
    """Return a message if lines of the rounds 1 to `done` are lost in metrics.jsonl.

    The rounds after the last line are evaluated again, if the next round has a checkpoint.
    """
    written = {row["round"] for row in read_metrics(metrics)[0]}
    again = {next_ - 1 for next_ in checkpoints if next_ - 1 > max(written, default=0)}
    missing = sorted(set(range(1, done + 1)) - written - again)
    if not missing:
        return []
    numbers = ", ".join(map(str, missing[:10])) + (", ..." if len(missing) > 10 else "")
    what = "1 round is" if len(missing) == 1 else f"{len(missing)} rounds are"
    return [f"{metrics} is damaged: the lines of {what} lost ({numbers})"]


def _refused(folder: Path, problem: str, consequence: str) -> ConfigError:
    return ConfigError(
        "--out",
        f"{folder}: {problem}",
        f"Restore {folder / 'checkpoints'} from a backup, or give {ACCEPT} to resume without it.\n"
        f"{consequence}",
    )
