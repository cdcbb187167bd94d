"""Decodes sound files block by block, into one channel of numbers from -1 to 1.

WAV files of integers or floats need no package. Python's `wave` cannot serve here: it reads no
floats, and in 3.11 no files with more than 16 bits as most programs write them. All other formats
are left to soundfile.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import numpy.typing as npt

from hierfl.errors import DataError, format_pip_command
from hierfl.limits import MAX_CLIP_HOURS, MAX_SAMPLE_RATE, MIN_SAMPLE_RATE

SOUND_SUFFIXES = (".wav", ".flac", ".ogg")

Waveform = npt.NDArray[np.float64]
"""Consecutive samples of one channel, [n]; full scale is 1."""

_BLOCK_VALUES = 1 << 18
"""The number of samples, of all channels together, that are decoded at a time."""

_PCM_TAG = 1
_FLOAT_TAG = 3
_EXTENSIBLE_TAG = 0xFFFE

_SAMPLE_WIDTHS = {_PCM_TAG: (1, 2, 3, 4), _FLOAT_TAG: (4, 8)}
"""The bytes of a sample in the WAV formats that this module decodes itself."""

_MIN_PLACEHOLDER_SIZE = 0x7FFF0000
"""Programs that write to a pipe cannot know the size of the sound, and state about 2 or 4 GB."""

_MIN_RF64_PLACEHOLDER_SIZE = 1 << 62

_MAX_CHUNKS = 1000
"""The number of chunks of a WAV file among which its sound is searched."""

_WAV_BYTE_ORDERS = {b"RIFF": "<", b"RF64": "<", b"RIFX": ">"}
"""The byte order, as `struct` writes it, by the first bytes of a WAV file."""

_OGG_PAGE_HEADER = struct.Struct("<4sxB20xB")
"""The signature, the flags and the number of segments of a page (RFC 3533, section 6)."""

_OGG_LAST_PAGE_FLAG = 4


class UnreadableSoundError(DataError):
    """A sound file is damaged, empty or beyond a limit.

    Attributes:
        reason: the message without the file's name.
    """

    def __init__(self, file: Path, reason: str) -> None:
        super().__init__(f"{file}: {reason}")
        self.reason = reason


@dataclass(frozen=True)
class SoundStream:
    """An open sound file.

    Attributes:
        rate: the samples per second.
        length: the number of samples of each channel, as the header states it.
        blocks: the mean of all channels, in consecutive parts.
    """

    rate: int
    length: int
    blocks: Iterator[Waveform]

    @property
    def seconds(self) -> float:
        """The duration of the sound."""
        return self.length / self.rate


@dataclass(frozen=True)
class _WavFormat:
    """How a WAV file stores its samples; `width` is the bytes of one sample of one channel."""

    tag: int
    channels: int
    rate: int
    width: int


@contextmanager
def open_sound(file: Path) -> Iterator[SoundStream]:
    """Open a sound file, whose content decides its format.

    Raises:
        UnreadableSoundError: if the file is damaged, empty or beyond a limit; also while its blocks
            are read.
        DataError: if the format needs soundfile, and that is not installed.
    """
    try:
        with file.open("rb") as stream:
            start = stream.read(12)
            if not start:
                raise UnreadableSoundError(file, "the file is empty")
            is_wav = start[:4] in _WAV_BYTE_ORDERS and start[8:] == b"WAVE"
            if is_wav and (sound := _open_wav(file, stream, start)):
                yield _check_sound(file, sound)
                return
            if not is_wav and not start.startswith((b"fLaC", b"OggS", b"ID3")):
                raise UnreadableSoundError(file, "it is no WAV, FLAC or OGG file")
            with _open_with_soundfile(file) as sound:
                if start.startswith(b"OggS") and not _has_last_ogg_page(stream):
                    raise UnreadableSoundError(file, "it is cut off")
                yield _check_sound(file, sound)
    except OSError as error:
        raise UnreadableSoundError(file, error.strerror or str(error)) from error


def _check_sound(file: Path, sound: SoundStream) -> SoundStream:
    """Return a stream that is within the limits, and whose blocks are checked as they are read."""
    if not MIN_SAMPLE_RATE <= sound.rate <= MAX_SAMPLE_RATE:
        raise UnreadableSoundError(
            file,
            f"it has {sound.rate:,} samples per second; the limits are {MIN_SAMPLE_RATE} and "
            f"{MAX_SAMPLE_RATE:,}",
        )
    if not sound.length:
        raise UnreadableSoundError(file, "the clip is empty")
    if sound.seconds > MAX_CLIP_HOURS * 3600:
        raise UnreadableSoundError(
            file, f"it is cut off, or longer than the limit of {MAX_CLIP_HOURS} hours"
        )

    def iter_checked_blocks() -> Iterator[Waveform]:
        count = 0
        for block in sound.blocks:
            if not (np.abs(block) <= np.finfo(np.float32).max).all():
                raise UnreadableSoundError(file, "it has samples that are not finite")
            count += len(block)
            yield block
        if count < sound.length:
            raise UnreadableSoundError(file, "it is cut off")

    return SoundStream(sound.rate, sound.length, iter_checked_blocks())


def _has_last_ogg_page(stream: BinaryIO) -> bool:
    """Return whether an OGG file is complete, so that its last page has the end-of-stream flag.

    In an Opus file, soundfile takes the end of any page for the end of the sound.
    """
    file_size = os.fstat(stream.fileno()).st_size
    is_complete = False
    stream.seek(0)
    while len(header := stream.read(_OGG_PAGE_HEADER.size)) == _OGG_PAGE_HEADER.size:
        signature, flags, segments = _OGG_PAGE_HEADER.unpack(header)
        if signature != b"OggS":  # some programs append a tag
            break
        end = stream.tell() + segments + sum(stream.read(segments))
        is_complete = bool(flags & _OGG_LAST_PAGE_FLAG) and end <= file_size
        stream.seek(end)
    return is_complete


def _open_wav(file: Path, stream: BinaryIO, first_bytes: bytes) -> SoundStream | None:
    """Read a WAV file's chunks up to its samples; return None if decoding needs soundfile."""
    order = _WAV_BYTE_ORDERS[first_bytes[:4]]
    (riff_size,) = struct.unpack_from(f"{order}I", first_bytes, 4)
    rf64_size = None  # RF64 states the size of the sound in a chunk of its own (EBU Tech 3306)
    wav_format = None
    for _ in range(_MAX_CHUNKS):
        header = stream.read(8)
        if len(header) < 8:
            break
        name, size = struct.unpack(f"{order}4sI", header)
        start = stream.tell()
        if name == b"ds64":
            rf64_size = int.from_bytes(stream.read(16)[8:], "little")
        elif name == b"fmt ":
            wav_format = _parse_wav_format(file, stream.read(min(size, 40)), order)
        elif name == b"data" and wav_format is not None:
            available = os.fstat(stream.fileno()).st_size - start
            # A recorder that loses power leaves the sizes of its first header: no samples.
            is_unfinished = size == 0 and riff_size <= start
            if rf64_size and rf64_size < _MIN_RF64_PLACEHOLDER_SIZE:
                size = rf64_size
            elif is_unfinished or size >= max(_MIN_PLACEHOLDER_SIZE, available):
                size = available
            if size > available:
                raise UnreadableSoundError(
                    file, f"it is cut off: it has {available:,} of {size:,} bytes of sound"
                )
            # Only now, because soundfile reads a file that is cut off without a complaint.
            if order == ">" or wav_format.width not in _SAMPLE_WIDTHS.get(wav_format.tag, ()):
                return None
            length = size // (wav_format.width * wav_format.channels)
            blocks = _iter_wav_blocks(stream, wav_format, length)
            return SoundStream(wav_format.rate, length, blocks)
        stream.seek(start + size + size % 2)  # chunks begin at even positions
    raise UnreadableSoundError(file, "its header is damaged or cut off")


def _parse_wav_format(file: Path, chunk: bytes, order: str) -> _WavFormat:
    if len(chunk) < 16 or chunk[2:4] == bytes(2):
        raise UnreadableSoundError(file, "its header is damaged or cut off")
    tag, channels, rate, _, frame_bytes, _ = struct.unpack_from(f"{order}HHIIHH", chunk)
    if tag == _EXTENSIBLE_TAG:
        tag = int.from_bytes(chunk[24:26], "little")
    return _WavFormat(tag, channels, rate, frame_bytes // channels)


def _iter_wav_blocks(stream: BinaryIO, wav_format: _WavFormat, length: int) -> Iterator[Waveform]:
    frame_bytes = wav_format.width * wav_format.channels
    block_length = _BLOCK_VALUES // wav_format.channels
    for start in range(0, length, block_length):
        data = stream.read(min(block_length, length - start) * frame_bytes)
        data = data[: len(data) - len(data) % frame_bytes]  # the file may have shrunk
        yield _decode_wav_samples(data, wav_format).reshape(-1, wav_format.channels).mean(1)


def _decode_wav_samples(data: bytes, wav_format: _WavFormat) -> Waveform:
    width = wav_format.width
    if wav_format.tag == _FLOAT_TAG:
        return np.frombuffer(data, f"<f{width}").astype(np.float64)
    if width == 1:  # only samples of one byte have no sign
        return np.frombuffer(data, np.uint8).astype(np.float64) / 128 - 1
    if width == 3:
        widened = np.zeros((len(data) // 3, 4), np.uint8)
        widened[:, 1:] = np.frombuffer(data, np.uint8).reshape(-1, 3)
        data = widened.tobytes()
        width = 4
    return np.frombuffer(data, f"<i{width}").astype(np.float64) / (1 << (8 * width - 1))


@contextmanager
def _open_with_soundfile(file: Path) -> Iterator[SoundStream]:
    try:
        import soundfile
    except (ImportError, OSError):  # OSError: its library libsndfile is missing
        raise DataError(
            f"{file}: FLAC, OGG and compressed WAV files need soundfile",
            format_pip_command("hierfl[sound]"),
        ) from None

    def iter_blocks(sound: Any) -> Iterator[Waveform]:
        while len(block := sound.read(_BLOCK_VALUES // sound.channels, always_2d=True)):
            yield block.mean(1)

    try:
        with soundfile.SoundFile(file) as sound:
            yield SoundStream(sound.samplerate, sound.frames, iter_blocks(sound))
    except soundfile.LibsndfileError as error:
        reason = f"it cannot be decoded: {error.error_string.rstrip('.')}"
        raise UnreadableSoundError(file, reason) from None
