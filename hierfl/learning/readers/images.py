"""Reads image files, with a folder for each class."""

from __future__ import annotations

import hashlib
import logging
import os
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import Dataset

from hierfl.config.data_section import Images
from hierfl.errors import DataError
from hierfl.learning.data import Data
from hierfl.learning.pictures import OF_PHONES, pixels, read_picture, readable
from hierfl.learning.readers.files import TooManyDamaged, files_below, first_of, remark_on, visible
from hierfl.protocol.names import composed
from hierfl.units import plural

log = logging.getLogger(__name__)

TRIED = 256
"""So many images are tried before a run, if it does not read them all."""

_PHOTOS = "it needs pip install 'hierfl[photos]'"

PARTS = {"train", "training", "test", "testing", "val", "valid", "validation", "dev", "eval"}
"""Names of folders that have a part of a data set, and in it a folder for each class."""


def read_images(keys: Images, root: Path) -> Data:
    """Return images, uint8 [3, height, width], each read when a batch needs it.

    Raises:
        DataError: if a folder, its classes or their images are missing.
    """
    train = Folder(root / keys.folder)
    if keys.test is None:
        return Data(train, labels=train.classes, raw=True)
    test = Folder(root / keys.test)
    if unknown := {*test.classes} - {*train.classes}:
        raise DataError(f"{root / keys.test}: {root / keys.folder} has no class {min(unknown)!r}")
    test.number_as(train.classes)
    return Data(train, test, labels=train.classes, raw=True)


class Folder(Dataset[Any]):
    """Images of classes: each subfolder has those of the class with its name, at any depth.

    Attributes:
        classes: the names of its classes.
        targets: the class of each image.
        skips: whether the next image takes the place of one that cannot be read.

    Raises:
        DataError: if there are no classes, or if one has other files, but no images.
    """

    def __init__(self, folder: Path) -> None:
        if not folder.is_dir():
            raise DataError(
                f"{folder}: there is no such folder",
                "images.folder must be a folder in data.root with a subfolder per class.",
            )
        self.skips = self._is_checked = False
        self._unread: dict[str, str] = {}  # why an image cannot be read, by file
        self._whole: set[str] = set()  # those that are known to be readable
        suffixes, others = readable(), Counter[str]()
        self._files: list[str] = []
        self.classes: list[str] = []
        self.targets: list[int] = []
        for place in _classes(folder):
            kinds = {file: _kind(file, suffixes) for file in files_below(place)}
            found = [file for file, kind in kinds.items() if kind in suffixes]
            left_out = Counter(kind for kind in kinds.values() if kind not in suffixes)
            if not found and left_out.keys() - {"empty"}:
                raise DataError(f"{place}: it has no images", f"{_described(left_out)}.")
            if found:
                self.targets += [len(self.classes)] * len(found)
                self.classes.append(composed(place.name))
                self._files += found
            others += left_out
            lost = {"empty": "the file is empty"} | dict.fromkeys(OF_PHONES - suffixes, _PHOTOS)
            self._unread |= {file: lost[kind] for file, kind in kinds.items() if kind in lost}
        if not self.classes and self._unread:
            raise self._none_is_read()
        if not self.classes:
            raise DataError(f"{folder}: it has no images", "It must have a subfolder per class.")
        if others:
            log.warning("%s: %s", folder, _described(others))

    def number_as(self, classes: list[str]) -> None:
        """Number the classes by their positions in a list."""
        table = [classes.index(name) for name in self.classes]
        self.targets = [table[target] for target in self.targets]
        self.classes = classes

    def __len__(self) -> int:
        """Return the number of images."""
        return len(self.targets)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        """Return an image and its class.

        Raises:
            DataError: if the file is damaged; with `skips`, if all are.
        """
        for at in chain(range(index, len(self)), range(index)) if self.skips else (index,):
            if (file := self._files[at]) in self._unread:
                continue
            try:
                return read_picture(Path(file)), self.targets[at]
            except DataError as error:
                if not self.skips:
                    raise
                self._unread[file] = error.message.removeprefix(f"{file}: ")
                if self._is_checked:
                    log.warning("%s: another image takes its place", error.message)
        raise self._none_is_read()

    def _none_is_read(self) -> TooManyDamaged:
        count = plural(len(self._unread), "image")
        return TooManyDamaged(f"none of {count} can be read", first_of(self._unread))

    def leave_out(self, most: float) -> str:
        """Leave out the images that cannot be read, and return how many these are; "" if none.

        Of a large folder, some images are tried first. If all of these can be read, so are the
        others until one is needed.

        Args:
            most: the largest share of such images.

        Raises:
            TooManyDamaged: if there are more.
        """
        unknown = [index for index, file in enumerate(self._files) if file not in self._whole]
        for index in unknown[:: max(1, len(unknown) // TRIED)]:
            self[index]
        for index in unknown if self._unread else ():
            self[index]
        self._is_checked = True
        told = remark_on(self._unread, len({*self._files, *self._unread}), most, "image")
        kept = [i for i, file in enumerate(self._files) if file not in self._unread]
        self._files = [self._files[i] for i in kept]
        self.targets = [self.targets[i] for i in kept]
        return told

    def content(self, index: int) -> bytes:
        """Return the SHA-256 of an image's file, without decoding it; b"" if it cannot be read."""
        with suppress(OSError), open(self._files[index], "rb") as file:
            return hashlib.file_digest(file, "sha256").digest()
        return b""

    def is_damaged(self, index: int) -> bool:
        """Return whether an image could not be read."""
        return self._files[index] in self._unread

    def are_whole(self, indices: Iterable[int]) -> None:
        """Note that some images can be read, so that `leave_out` need not try them."""
        self._whole.update(self._files[index] for index in indices)


class Pictures(Dataset[Any]):
    """Images without classes, as for a model that is to tell their class.

    Args:
        images: files, or images of PIL.
        mode: PIL's name of the channels of images.
    """

    def __init__(self, images: Sequence[Any], mode: str = "RGB") -> None:
        self._images = images
        self._mode = mode

    def __len__(self) -> int:
        """Return the number of images."""
        return len(self._images)

    def __getitem__(self, index: int) -> torch.Tensor:
        """Return an image, uint8 [channels, height, width]; see `read_picture`."""
        image = self._images[index]
        if isinstance(image, str):
            return read_picture(Path(image), self._mode)
        return pixels(image, self._mode)


def _classes(folder: Path) -> list[Path]:
    """Return the folders of the classes, sorted.

    Raises:
        DataError: if they are the parts of a data set, such as train and test.
    """
    found = sorted(visible((path for path in folder.iterdir() if path.is_dir()), folder))
    if {path.name.lower() for path in found} <= PARTS and any(map(_classes, found)):
        names = ", ".join(path.name for path in found)
        raise DataError(
            f"{folder}: its classes are one level deeper, in {names}",
            "Name these folders in data.dataset.images: {folder: train, test: test}.",
        )
    return found


def _kind(file: str, suffixes: Collection[str]) -> str:
    """Return the suffix of a file; "empty" for an empty image, which a copy can leave behind."""
    suffix = Path(file).suffix.lower()
    return "empty" if suffix in suffixes and not os.path.getsize(file) else suffix


def _described(suffixes: Counter[str]) -> str:
    """Return a sentence about files that are no images, by their suffixes."""
    kinds = ", ".join(f"{count} {suffix or 'without suffix'}" for suffix, count in suffixes.items())
    hint = "; for those of phones, pip install 'hierfl[photos]'" * bool(OF_PHONES & suffixes.keys())
    return f"{plural(suffixes.total(), 'file')} cannot be read as images: {kinds}{hint}"
