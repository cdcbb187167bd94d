"""Networks of Hugging Face's hub, by their names. They are downloaded, so all tests are slow."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

from hierfl import Data, load_model, run
from hierfl.errors import DataError, HierflError
from hierfl.learning.models.encoder import load_encoder
from hierfl.learning.models.network_files import fetch_network_folder
from hierfl.learning.runtime.torch_settings import declare_torchvision_operators
from tests.support.suite.expected_warnings import (
    LACKING_CLASSES,
    NO_BETTER_THAN_BASELINE,
    NOTHING_HELD_OUT,
    UNCHANGED_PARAMETERS,
    allow_warnings,
)
from tests.unit.conftest import Run
from tests.unit.learning.toy_encoders import CLASSES, TEXTS, config_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

RESNET, DINO = "timm/resnet18.a1_in1k", "facebook/dinov2-small"
MINILM, BERT = "sentence-transformers/all-MiniLM-L6-v2", "distilbert/distilbert-base-uncased"


@pytest.fixture(autouse=True)
def libraries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    declare_torchvision_operators()
    pytest.importorskip("timm")
    pytest.importorskip("sentence_transformers")
    monkeypatch.setattr("hierfl.learning.models.embeddings.find_writable_cache", lambda: tmp_path)
    monkeypatch.chdir(tmp_path)


def photo(number: int) -> Image.Image:
    """A part of a temple for even numbers, and of a flower for odd ones."""
    from sklearn.datasets import load_sample_images

    whole = load_sample_images().images[number % 2]
    return Image.fromarray(whole[9 * number : 250 + 7 * number, 20 * number : 400 + 3 * number])


def as_bytes(image: Image.Image) -> torch.Tensor:
    return torch.from_numpy(np.array(image)).permute(2, 0, 1)


def reference(name: str, sample: Any) -> torch.Tensor:
    """Return the vector of a sample as the documentation of the network's library makes it."""
    import timm
    import transformers
    from sentence_transformers import SentenceTransformer

    if name == RESNET:
        model = timm.create_model(f"hf-hub:{name}", pretrained=True, num_classes=0).eval()
        return model(
            timm.data.create_transform(**timm.data.resolve_model_data_config(model))(sample)[None]
        )[0]
    if name == DINO:
        inputs = transformers.AutoImageProcessor.from_pretrained(name)(sample, return_tensors="pt")
        return transformers.AutoModel.from_pretrained(name)(**inputs).pooler_output[0]
    return SentenceTransformer(name, device="cpu").encode(sample, convert_to_tensor=True)


@pytest.mark.parametrize("name", [RESNET, DINO, MINILM, BERT])
def test_vectors_are_those_of_the_library(name: str) -> None:
    encoder, picture, text = load_encoder(name), as_bytes(photo(0)), "A Long text. " * 200
    sample, given, wrong = (
        (photo(0), picture, text) if name in (RESNET, DINO) else (text, text, picture)
    )
    with torch.no_grad():
        assert torch.cosine_similarity(encoder(given), reference(name, sample), 0) > 0.99999
    with pytest.raises(DataError, match=f"{name} is for"):
        encoder(wrong)


def test_pictures_have_bytes_or_floats_from_0_to_1() -> None:
    encoder, picture = load_encoder(RESNET), as_bytes(photo(1))
    assert torch.equal(encoder(picture / 255), encoder(picture))
    with pytest.raises(DataError, match=r"float32 \(3, 248, 383\), from -1"):
        encoder(picture / 127.5 - 1)


def test_a_folder_is_the_same_encoder_until_a_file_differs() -> None:
    for place in ("copy", "changed"):
        shutil.copytree(fetch_network_folder(RESNET), place)
    Path("copy/README.md").write_text("no part of the network")
    settings = Path("changed/config.json")
    settings.write_text(settings.read_text().replace("bicubic", "bilinear"))
    named, copy, changed = (load_encoder(name).weights for name in (RESNET, "copy", "changed"))
    assert named == copy != changed
    Path("empty").mkdir()
    with pytest.raises(HierflError, match="empty has no network"):
        load_encoder("empty")


def offline(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a command as on a machine that has never had internet."""
    away = {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": "none", "XDG_CACHE_HOME": str(Path.cwd())}
    command = [sys.executable, "-m", "hierfl", *arguments]
    return subprocess.run(command, env=os.environ | away, capture_output=True, text=True)


@allow_warnings(LACKING_CLASSES, NO_BETTER_THAN_BASELINE, NOTHING_HELD_OUT)
def test_a_folder_carries_its_encoder(hierfl: Run) -> None:
    photos = Data(([photo(n) for n in range(6)], ["temple", "flower"] * 3))
    run(config_of(photos, RESNET), out="run")
    photo(7).save("new.jpg")
    assert hierfl("export", "run", "--out", "named").code == 0
    assert hierfl("export", "run", "--out", "whole", "--with-encoder").code == 0
    assert ",flower," in offline("predict", "whole", "new.jpg").stdout
    said = offline("predict", "named", "new.jpg").stderr
    assert f"hf download {RESNET}" in said and f"to {Path.cwd() / 'named' / RESNET}" in said


@pytest.mark.parametrize("name", [RESNET, DINO, MINILM])
# The four steps of a bias can cancel each other.
@allow_warnings(LACKING_CLASSES, NO_BETTER_THAN_BASELINE, NOTHING_HELD_OUT, UNCHANGED_PARAMETERS)
def test_a_graph_goes_from_the_sample_to_the_class(name: str, hierfl: Run) -> None:
    runtime = pytest.importorskip("onnxruntime")
    pytest.importorskip("onnxscript")
    from transformers import AutoTokenizer

    new: list[Any] = ["a loud noise", "it is so quiet in this hall"]
    train = TEXTS, CLASSES
    if name != MINILM:
        new, train = [photo(8), photo(9)], ([photo(n) for n in range(6)], [0, 1] * 3)
    run(config_of(Data(train), name, {"algorithm": {"rounds": 1, "edge_steps": 4}}), out="run")
    said = hierfl("export", "run", "--out", "model.onnx").out
    graph = runtime.InferenceSession("model.onnx")
    if name == MINILM:
        assert "input_ids, attention_mask" in said
        tokens = AutoTokenizer.from_pretrained(name)(new, padding=True, return_tensors="np")
        (logits,) = graph.run(None, {key: tokens[key] for key in ("input_ids", "attention_mask")})
    else:
        assert "pictures of any size" in said
        batches = (as_bytes(sample).numpy()[None] for sample in new)
        logits = np.concatenate([graph.run(None, {"input": batch})[0] for batch in batches])
    probability, classes = torch.from_numpy(logits).softmax(1).max(1)
    scores = load_model("run").scores(new)
    assert classes.tolist() == scores["class"].tolist() == [0, 1]
    assert probability.tolist() == pytest.approx(scores["probability"], abs=0.02)
