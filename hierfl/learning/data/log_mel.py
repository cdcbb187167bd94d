"""Computes log-mel features: the level of a sound in bands of frequency, 50 times a second.

Frames are defined in seconds and bands in hertz, and the spectrum is scaled to be independent of
the sample rate. So clips with different rates get nearly the same features without resampling.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from hierfl.config.data_section import SOUND_FRAMES_PER_SECOND, Sound
from hierfl.learning.data.sound_files import Waveform

FRAME_SECONDS = 0.032
"""The duration of a frame: 512 samples at 16,000 per second."""

POWER_FLOOR = 1e-9
"""The power added to each band, so that digital silence is at -90 dB, near the noise of rooms."""

RELATIVE_POWER_FLOOR = 1e-13
"""The power added with `levels: relative`: below the noise of 16 bits, for quiet microphones."""

Features = npt.NDArray[np.float32]
"""Levels in dB, [frames, bands]."""


def count_piece_frames(settings: Sound) -> int:
    """Return the number of frames that lie wholly within a piece of `settings.seconds`."""
    return round(settings.seconds * SOUND_FRAMES_PER_SECOND) - 1


def count_frame_samples(rate: int) -> int:
    """Return the number of samples in a frame, for a rate in samples per second."""
    return round(FRAME_SECONDS * rate)


def count_ending_samples(rate: int) -> int:
    """Return the number of samples in 2 ms; as many zeros at a frame's end are digital silence."""
    return max(2, rate // 500)


def choose_power_floor(settings: Sound) -> float:
    """Return what is added to each band's power before the logarithm."""
    return RELATIVE_POWER_FLOOR if settings.levels == "relative" else POWER_FLOOR


def choose_waveform_rate(settings: Sound) -> int:
    """Return the lowest rate, in whole thousands per second, that covers all bands."""
    return 1000 * math.ceil(settings.max_frequency / 500)


def make_hann_window(size: int) -> npt.NDArray[np.float64]:
    """Return a periodic Hann window with the sum 1, [size]."""
    window = 1 - np.cos(2 * np.pi * np.arange(size) / size)
    return np.asarray(window / window.sum())


def list_band_corners(bands: int, max_frequency: int) -> npt.NDArray[np.float64]:
    """Return 0, the center of each band and `max_frequency`, in hertz, [bands + 2]."""
    return 700 * np.expm1(np.linspace(0, np.log1p(max_frequency / 700), bands + 2))


@lru_cache(maxsize=16)
def make_mel_filters(rate: int, bands: int, max_frequency: int) -> npt.NDArray[np.float64]:
    """Return the weight of each bin of a frame's spectrum in each band, [bins, bands].

    The bands are triangles of height 1, evenly spaced from 0 to `max_frequency` hertz on the scale
    mel = 2595 log10(1 + f / 700) (O'Shaughnessy 1987), as in HTK. Bins above `max_frequency` are
    left out.
    """
    frequencies = np.fft.rfftfreq(count_frame_samples(rate), 1 / rate)
    frequencies = frequencies[frequencies <= max_frequency]
    corners = list_band_corners(bands, max_frequency)
    triangles = [
        np.interp(frequencies, corners[band : band + 3], [0, 1, 0]) for band in range(bands)
    ]
    return np.stack(triangles, 1)


def compute_log_mel(
    blocks: Iterable[Waveform], rate: int, settings: Sound, with_marks: bool = False
) -> Features:
    """Return the features of a clip, which is padded with silence to the length of one piece.

    Each frame loses its mean and is multiplied by `make_hann_window`. The squared magnitudes of its
    Fourier transform are added up with `make_mel_filters`, and become 10 log10(sum + power floor).

    Args:
        blocks: the clip, in consecutive parts of any length.
        rate: the clip's samples per second.
        settings: the settings of the sound reader.
        with_marks: whether a further column has 1 for frames that end in digital silence, else 0.
    """
    window = make_hann_window(count_frame_samples(rate))
    filters = make_mel_filters(rate, settings.bands, settings.max_frequency)
    levels = bytearray()  # grows without a second copy
    for frames in _iter_frames(blocks, rate, count_piece_frames(settings)):
        centered = frames - frames.mean(1, keepdims=True)
        centered *= window
        spectrum = np.fft.rfft(centered)[:, : len(filters)]
        power = (np.square(spectrum.real) + np.square(spectrum.imag)) @ filters
        columns = 10 * np.log10(power + choose_power_floor(settings))
        if with_marks:
            columns = np.c_[columns, ~frames[:, -count_ending_samples(rate) :].any(1)]
        levels += columns.astype(np.float32).tobytes()
    return np.frombuffer(levels, np.float32).reshape(-1, settings.bands + with_marks)


def _iter_frames(blocks: Iterable[Waveform], rate: int, min_frames: int) -> Iterator[Waveform]:
    """Yield copies of all whole frames, [k, samples]; frame i begins at floor(i * rate / 50)."""
    size = count_frame_samples(rate)
    pending = np.zeros(0)
    offset = 0  # the position of `pending` in the clip
    done = 0
    for block in _pad_blocks(blocks, (min_frames - 1) * rate // SOUND_FRAMES_PER_SECOND + size):
        pending = np.concatenate([pending, block])
        candidates = np.arange(done, done + len(pending) * SOUND_FRAMES_PER_SECOND // rate + 1)
        starts = candidates * rate // SOUND_FRAMES_PER_SECOND - offset
        starts = starts[starts + size <= len(pending)]
        if len(starts):
            yield np.lib.stride_tricks.sliding_window_view(pending, size)[starts]
            done += len(starts)
            next_start = done * rate // SOUND_FRAMES_PER_SECOND
            pending = pending[next_start - offset :]
            offset = next_start


def _pad_blocks(blocks: Iterable[Waveform], min_samples: int) -> Iterator[Waveform]:
    count = 0
    for block in blocks:
        count += len(block)
        yield block
    if count < min_samples:
        yield np.zeros(min_samples - count)
