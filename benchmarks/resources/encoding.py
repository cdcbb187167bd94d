"""The CPU time and the memory that `data.encoder` needs, with one thread.

    python -m benchmarks.resources.encoding timm/resnet18.a1_in1k
    python -m benchmarks.resources.encoding sentence-transformers/all-MiniLM-L6-v2

It needs the extras `pretrained` and `digits`, whose package has a photo.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

from hierfl.learning.runtime.torch_settings import configure_torch
from hierfl.process.resources import read_peak_memory


def report(what: str, work: Callable[[], object], times: int) -> None:
    """Print the mean time of some calls, and the largest memory so far."""
    begin = time.process_time()
    for _ in range(times):
        work()
    spent = (time.process_time() - begin) / times
    print(f"{what}: {spent:.3f} s, {read_peak_memory() / 1e6:.0f} MB", flush=True)


def main() -> None:
    """Load the encoder that the argument names, and apply it."""
    configure_torch()
    from PIL import Image

    from hierfl.learning.data.image_tensors import read_image
    from hierfl.learning.models.encoder import load_encoder

    report("loading", lambda: load_encoder(sys.argv[1]), 1)
    encoder = load_encoder(sys.argv[1])
    if encoder.input_kind == "texts":
        report("a text of 30 words", lambda: encoder("the pump is loud again today " * 5), 20)
        return
    spec = find_spec("sklearn")
    assert spec is not None and spec.origin is not None
    photo = Image.open(Path(spec.origin).parent / "datasets" / "images" / "china.jpg")
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "photo.jpg")
        for size in ((640, 480), (4000, 3000)):
            photo.resize(size).save(file)
            report(f"a JPEG of {size[0]} x {size[1]}", lambda: encoder(read_image(file)), 5)


if __name__ == "__main__":
    main()
