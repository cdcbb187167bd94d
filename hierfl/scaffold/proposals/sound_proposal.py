"""Proposes to `hierfl init` what to learn from sound clips, and with which features."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hierfl.config.data_section import Sound
from hierfl.errors import ConfigError, DataError
from hierfl.learning.data.readers.base import FoundFiles, ReaderProposal
from hierfl.learning.data.readers.file_classes import (
    are_numbered_names,
    describe_class_rule,
    find_name_rules,
    is_class_rule,
    list_classes,
    parse_file_class,
)
from hierfl.learning.data.readers.sound_levels import need_absolute_levels
from hierfl.learning.data.sound_files import UnreadableSoundError, open_sound
from hierfl.scaffold.proposals.anomaly_proposal import propose_alarms
from hierfl.units import format_count, join_names

MAX_WHOLE_CLIP_SECONDS = 3.0
"""Clips up to this length, such as words, are one sample each; longer ones are divided."""

RECONSTRUCTION_SECONDS = 0.5
"""The length of a piece for an autoencoder, whose size grows with it."""

MIN_PROPOSED_SECONDS = 0.1


def are_class_folders(found: FoundFiles) -> bool:
    """Return whether the folders that hold the clips are classes, and not devices."""
    if found.target is not None:
        return found.target == "folder"
    if found.task == "reconstruction":
        return False
    names = list_classes(_skip_loose_files(found, _list_training_files(found)), "folder")
    return bool(names) and (found.task == "classification" or not are_numbered_names(names))


def propose_sound_settings(found: FoundFiles) -> ReaderProposal:
    """Return the settings for some clips: their classes, the length of a piece, and the bands.

    Raises:
        ConfigError: if a classification is wanted, but the clips have no classes.
        DataError: if no clip can be read.
    """
    files = _list_training_files(found)
    if are_class_folders(found):
        files = _skip_loose_files(found, files)
    rules = _find_class_rules(found, files)
    durations, lowest_rate = _inspect_clips(files)
    settings: dict[str, Any] = {"max_frequency": min(Sound().max_frequency, lowest_rate // 2)}
    if found.train:
        settings |= {"files": f"{found.train}/**/*", "test": found.test and f"{found.test}/**/*"}
    if rules[:1] == ["folder"] and len(files) < len(found.files) and not found.train:
        settings["files"] = "*/**/*"
    longest = math.ceil(10 * max(durations)) / 10
    clips = format_count(len(files), "clip")
    if not rules:
        seconds = max(MIN_PROPOSED_SECONDS, min(RECONSTRUCTION_SECONDS, longest))
        question = ""
        if found.task is None and found.devices and len(found.devices) > 1:
            question = (
                f"{join_names(found.devices, 3)} are taken for devices; if they are classes, "
                "give --target folder"
            )
        other_rules = ["folder"] if question and list_classes(files, "folder") else []
        for rule in _find_rules_across_folders(files) if question else ():
            question += f"; for classes in the names, give {_describe_choice(files, rule)}"
            other_rules.append(rule)
        proposal = ReaderProposal(
            settings | {"seconds": seconds, "class_from": None},
            task="reconstruction",
            summary=f"reconstruct {clips} in pieces of {seconds:g} s, to find unusual sounds",
            question=question,
            target_choices=other_rules,
            model={"autoencoder": {"hidden": [64, 8]}},
            notes=["Keep only usual sounds in these folders: all others then have large errors."],
        )
        return propose_alarms(found, proposal)

    seconds = max(MIN_PROPOSED_SECONDS, longest) if longest <= MAX_WHOLE_CLIP_SECONDS else 1.0
    classes = join_names(list_classes(files, rules[0]), 6)
    choices = [_describe_choice(files, rule) for rule in rules]
    question = ""
    if len(rules) > 1:
        question = f"which are the classes? Give {' or '.join(choices)}"
        if rules[0] == "folder" and not found.devices and not found.train:
            question += "; with classes from names, the folders are devices"
    settings |= {"seconds": seconds, "class_from": rules[0]}
    if need_absolute_levels(files, Sound(**settings)):
        levels_note = "These classes differ in loudness or tilt: keep the microphones and gains."
    else:
        settings["levels"] = "relative"
        levels_note = "levels: relative ignores a microphone's gain and tilt, and so loudness, too."
    return ReaderProposal(
        settings,
        task="classification",
        target=rules[0],
        model={"cnn-1d": {"channels": 64}},  # two points better than 32 on held-out spoken words
        # Without decay, the scores grow until gradients are subnormal, which slows Intel's CPUs.
        sections={"algorithm": {"batch_size": 16, "weight_decay": 1.0}},
        summary=f"predict {describe_class_rule(rules[0])} ({classes}) from {clips}, in pieces of "
        f"{seconds:g} s",
        question=question,
        target_choices=rules if len(rules) > 1 else (),
        notes=[f"The class of a clip is {describe_class_rule(rules[0])}: {classes}.", levels_note],
    )


def _list_training_files(found: FoundFiles) -> list[Path]:
    return [file for file in found.files if file.is_relative_to(found.root / found.train)]


def _skip_loose_files(found: FoundFiles, files: Sequence[Path]) -> list[Path]:
    """Return the clips in subfolders; others beside the classes' folders may await a prediction."""
    return [file for file in files if file.parent != found.root]


def _find_class_rules(found: FoundFiles, files: Sequence[Path]) -> list[str]:
    """Return the values of `class_from` that fit the clips and the user's choices."""
    if found.task == "reconstruction":
        return []
    if found.target is not None:
        if not is_class_rule(found.target) or not list_classes(files, found.target):
            raise ConfigError(
                "--target",
                f"{found.target} gives these clips no classes",
                "Give folder, name, or name:N for the Nth part of the files' names.",
            )
        return [found.target]
    if are_class_folders(found):
        return ["folder", *_find_rules_across_folders(files)]
    rules = find_name_rules(files)
    if not rules and found.task == "classification":
        raise ConfigError(
            "--task",
            f"the clips in {found.root} have no classes",
            "Make a folder for each class, or give --target name:N for a part of their names.",
        )
    return rules


def _find_rules_across_folders(files: Sequence[Path]) -> list[str]:
    """Return the rules that find classes in names which several folders share, as devices would.

    A number counts only at the start of a name, and if it recurs in a folder, as in `7_ann_2`.
    """
    rules = find_name_rules(files)
    first_parts = Counter((file.parent, parse_file_class(file, "name:1")) for file in files)
    if all(part.isdecimal() for _, part in first_parts) and 2 * len(first_parts) <= len(files):
        rules.insert(0, "name:1")

    def is_shared(rule: str) -> bool:
        pairs = {(file.parent.name, parse_file_class(file, rule)) for file in files}
        return len(pairs) > len(list_classes(files, rule)) > 1

    return [*filter(is_shared, rules)]


def _describe_choice(files: Sequence[Path], rule: str) -> str:
    return f"--target {rule} ({join_names(list_classes(files, rule), 3)})"


def _inspect_clips(files: Sequence[Path]) -> tuple[list[float], int]:
    """Return the seconds of each readable clip, and the lowest sample rate, from their headers."""
    durations = []
    rates = set()
    for file in files:
        with suppress(UnreadableSoundError), open_sound(file) as sound:
            durations.append(sound.seconds)
            rates.add(sound.rate)
    if not durations:
        with open_sound(files[0]):  # raises the error with the reason
            raise DataError(f"{files[0]}: the file has changed while it was read")
    return durations, min(rates)
