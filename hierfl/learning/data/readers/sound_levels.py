"""Finds out for `hierfl init` whether classes of sound differ only in what a microphone changes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

import numpy as np
import torch

from hierfl.config.data_section import Sound
from hierfl.learning.data.log_mel import compute_log_mel, count_piece_frames
from hierfl.learning.data.readers.file_classes import parse_file_class
from hierfl.learning.data.sound_files import UnreadableSoundError, open_sound
from hierfl.learning.data.sound_pieces import PiecePreparation

MAX_PROBED_CLIPS = 600

MIN_STANDARD_ERRORS = 2.5
"""How clearly absolute levels must be better, in McNemar's test."""

MIN_LOST_SHARE = 0.25
"""The share of one class's clips that relative levels must lose, compared with absolute levels."""


def need_absolute_levels(files: Sequence[Path], settings: Sound) -> bool:
    """Return whether `levels: relative` confuses classes, such as a fan at two loudnesses.

    The first piece of some clips is given the class of its nearest neighbour, once with absolute
    and once with relative levels.
    """
    pieces, classes = _load_first_pieces(files, settings.model_copy(update={"levels": "relative"}))
    if not pieces:
        return False
    marked = torch.stack(pieces)
    labels = np.array(classes)

    def find_recognized(levels: str) -> np.ndarray:
        prepare = PiecePreparation(settings.model_copy(update={"levels": levels}))
        inputs = prepare(marked[..., :-1], marked[..., -1] > 0)
        spectra = torch.cat([inputs.mean(1), inputs.amax(1)], 1).double()
        distances = torch.cdist(spectra, spectra).fill_diagonal_(torch.inf)
        return np.asarray(labels[distances.argmin(1).numpy()] == labels, int)

    lost = find_recognized("absolute") - find_recognized("relative")
    is_significant = lost.sum() > MIN_STANDARD_ERRORS * np.sqrt(np.count_nonzero(lost))
    worst_share = max(lost[labels == name].mean() for name in {*classes})
    return bool(is_significant and worst_share >= MIN_LOST_SHARE)


def _load_first_pieces(
    files: Sequence[Path], settings: Sound
) -> tuple[list[torch.Tensor], list[str]]:
    """Return marked features [frames, bands + 1] of some clips of each class, and their classes."""
    assert settings.class_from is not None
    by_class = defaultdict(list)
    for file in files:
        by_class[parse_file_class(file, settings.class_from)].append(file)
    per_class = max(2, MAX_PROBED_CLIPS // max(1, len(by_class)))
    pieces = []
    classes = []
    for name, clips in islice(by_class.items(), MAX_PROBED_CLIPS):
        for file in clips[:: -(-len(clips) // per_class)]:
            with suppress(UnreadableSoundError), open_sound(file) as sound:
                start = next(sound.blocks)[: round(settings.seconds * sound.rate)]
                features = compute_log_mel([start], sound.rate, settings, with_marks=True)
                pieces.append(torch.from_numpy(features[: count_piece_frames(settings)]))
                classes.append(name)
    return pieces, classes
