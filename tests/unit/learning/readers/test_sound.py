"""The sound reader: decoding, features against SciPy, bad clips, and `init`."""

from __future__ import annotations

import struct
import wave
from pathlib import Path

import numpy as np
import pytest
import soundfile
import torch
from scipy import signal, special

from hierfl import load_model
from hierfl.config.data_section import Sound
from hierfl.errors import ConfigError, DataError
from hierfl.learning.data.log_mel import compute_log_mel
from hierfl.learning.data.readers import sound as sound_reader
from hierfl.learning.data.readers.base import ReadRequest
from hierfl.learning.data.readers.sound import SoundReader, list_piece_seconds
from hierfl.learning.data.sound_files import UnreadableSoundError, open_sound
from hierfl.learning.inference import predict_files
from hierfl.learning.models.waveform_model import WaveformModel
from hierfl.scaffold.detect import DataChoices, detect_data


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    return tmp_path / ".cache" / "hierfl" / "data" / "sounds"


def make_noise(shape, seed=0):
    return np.random.default_rng(seed).uniform(-0.5, 0.5, shape)


def write_clip(file, seconds=1.0, rate=16000, seed=0):
    file.parent.mkdir(parents=True, exist_ok=True)
    with wave.open(str(file), "wb") as clip:
        clip.setparams((1, 2, rate, 0, "NONE", ""))
        clip.writeframes((make_noise(round(seconds * rate), seed) * 32767).astype("<i2").tobytes())
    return file


def decode(file):
    with open_sound(file) as sound:
        return sound.rate, np.concatenate([*sound.blocks])


def load(root, targets="classes", share=1.0, **settings):
    request = ReadRequest(root, targets, "pi-1", max_damaged_share=share)
    return SoundReader(Sound(**settings)).load(request)


@pytest.mark.parametrize(
    ("width", "bits"), [(1, 8), (2, 12), (2, 16), (3, 24), (4, 24), (4, 32)], ids=str
)
def test_integers_are_scaled_by_their_stored_size(tmp_path, width, bits):
    full_scale = 1 << (8 * width - 1)
    values = np.random.default_rng(0).integers(-full_scale, full_scale, (90_001, 3))
    stored = values + 128 * (width == 1)  # only samples of one byte have no sign
    file = tmp_path / "clip.wav"
    with wave.open(str(file), "wb") as clip:
        clip.setparams((3, width, 44100, 0, "NONE", ""))
        clip.writeframes(stored.astype("<i8").reshape(-1, 1).view(np.uint8)[:, :width].tobytes())
    file.write_bytes(change_header(34, "<H", bits)(bytearray(file.read_bytes())))
    rate, samples = decode(file)
    assert rate == 44100
    np.testing.assert_array_equal(samples, (values / full_scale).mean(1))


@pytest.mark.parametrize("container", ["WAV", "WAVEX"])
@pytest.mark.parametrize(("subtype", "dtype"), [("FLOAT", np.float32), ("DOUBLE", np.float64)])
def test_floats_are_read_as_they_are(tmp_path, container, subtype, dtype):
    values = 4 * make_noise(1000).astype(dtype)
    soundfile.write(tmp_path / "clip.wav", values, 8000, subtype, format=container)
    np.testing.assert_array_equal(decode(tmp_path / "clip.wav")[1], values)


@pytest.mark.parametrize(
    ("name", "subtype"), [("a.flac", "PCM_24"), ("a.ogg", "VORBIS"), ("a.wav", "ULAW")]
)
def test_compressed_files_are_decoded(tmp_path, name, subtype):
    file = tmp_path / "yes" / name
    file.parent.mkdir()
    soundfile.write(file, make_noise((16000, 2)), 16000, subtype)
    np.testing.assert_array_equal(decode(file)[1], soundfile.read(file)[0].mean(1))
    whole = file.read_bytes()
    if file.suffix != ".ogg":
        file.write_bytes(whole[: len(whole) // 2])
        with pytest.raises(UnreadableSoundError):
            decode(file)


@pytest.mark.parametrize(("riff", "data"), [(36, 0), (0x7FFFF024, 0x7FFFF000), (2**32 - 1,) * 2])
def test_a_header_that_was_written_before_the_length_was_known(tmp_path, riff, data):
    file = write_clip(tmp_path / "clip.wav")
    expected = decode(file)[1]
    content = bytearray(file.read_bytes())
    struct.pack_into("<I", content, 4, riff)
    struct.pack_into("<I", content, 40, data)
    file.write_bytes(content)
    np.testing.assert_array_equal(decode(file)[1], expected)


@pytest.mark.parametrize("rate", [8000, 16000, 44100])
def test_features_are_those_of_scipy(rate):
    samples = make_noise(rate * 2) * np.linspace(0, 1, rate * 2) + 0.1
    size = round(0.032 * rate)
    hertz, _, power = signal.spectrogram(
        samples, rate, "hann", size, size - rate // 50, scaling="spectrum"
    )
    power[1 : (size + 1) // 2] /= 2  # SciPy adds the negative frequencies
    corners = 700 * (10 ** (np.linspace(0, 2595 * np.log10(1 + 4000 / 700), 26) / 2595) - 1)
    low, middle, high = (corners[start : start + 24, None] for start in range(3))
    filters = np.minimum((hertz - low) / (middle - low), (high - hertz) / (high - middle)).clip(0)
    blocks = np.split(samples, [1, 100, 5000, 5001])
    features = compute_log_mel(blocks, rate, Sound(bands=24, max_frequency=4000))
    np.testing.assert_allclose(features, 10 * np.log10(filters @ power + 1e-9).T, atol=1e-3)


@pytest.mark.parametrize("rate", [11025, 22050, 48000, 96000])
def test_the_sample_rate_hardly_changes_the_features(rate):
    samples = make_noise(8000)
    settings = Sound(max_frequency=3500)
    resampled = compute_log_mel([signal.resample(samples, rate)], rate, settings)
    assert abs(resampled - compute_log_mel([samples], 8000, settings)).mean() < 0.2  # dB


def test_an_exported_model_computes_the_same_features():
    settings = Sound(seconds=0.5, max_frequency=5512, padding="zeros")
    model = WaveformModel(torch.nn.Identity(), settings)
    samples = make_noise(model.samples) * (np.arange(model.samples) < 3000)
    features = model(torch.from_numpy(samples).float()[None])[0]
    np.testing.assert_allclose(features, compute_log_mel([samples], 12000, settings), atol=0.01)


def test_clips_are_padded_or_divided_and_have_their_folders_class(tmp_path):
    write_clip(tmp_path / "no" / "short.WAV", 0.01)
    long_clip = write_clip(tmp_path / "yes" / "long.wav", 2.5, seed=1)
    (tmp_path / "yes" / "notes.txt").write_text("no sound")
    data = load(tmp_path, files="*/*", padding="zeros")
    inputs, targets = data.train.get_batch(slice(None))
    assert [data.labels[target] for target in targets] == ["no", "yes", "yes", "yes"]
    assert (inputs[0, 1:] == -90).all()
    starts = list_piece_seconds(load(long_clip.parent, "none").train)
    assert starts.tolist() == [0, 1, 1.5]
    samples = decode(long_clip)[1]
    for piece, start in zip(inputs[1:], (starts * 16000).astype(int), strict=True):
        expected = compute_log_mel([samples[start : start + 16000]], 16000, Sound())
        np.testing.assert_allclose(piece, expected, atol=1e-4)


def change_header(offset, layout, value):
    def change(content):
        struct.pack_into(layout, content, offset, value)
        return content

    return change


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda content: b"", "the file is empty"),
        (lambda content: content[:40] + bytes(4), "the clip is empty"),
        (lambda content: content[:30], "header is damaged"),
        (lambda content: content[:1000], "cut off: it has 956 of"),
        (lambda content: b"<html>not found</html>", "no WAV"),
        (lambda content: b"OggS" + content, "cannot be decoded"),
        (change_header(22, "<H", 0), "header is damaged"),
        (change_header(24, "<I", 2_000_000_000), "the limits are"),
        (change_header(24, "<I", 4_000_000_000), "cannot be decoded"),
    ],
)
def test_a_bad_clip_costs_only_itself(tmp_path, caplog, damage, reason):
    files = [write_clip(tmp_path / "yes" / f"{seed}.wav", seed=seed) for seed in range(3)]
    files[1].write_bytes(damage(bytearray(files[1].read_bytes())))
    data = load(tmp_path, share=0.1)
    assert (len(data.train), data.remarks) == (2, ["1 of 3 clips cannot be read"])
    assert reason in caplog.text.partition("1.wav")[2]
    files[0].write_bytes(b"")
    with pytest.raises(DataError, match="2 of 3 clips"):
        load(tmp_path, share=0.1)


@pytest.mark.parametrize(
    ("container", "subtype", "endian"),
    [
        ("WAV", "IMA_ADPCM", "FILE"),
        ("WAV", "PCM_16", "BIG"),
        ("RF64", "PCM_24", "FILE"),
        ("RF64", "ULAW", "FILE"),
        ("FLAC", "PCM_16", "FILE"),
        ("OGG", "VORBIS", "FILE"),
        ("OGG", "OPUS", "FILE"),
    ],
)
def test_a_cut_is_noticed_in_every_format(tmp_path, container, subtype, endian):
    file = tmp_path / "clip"
    soundfile.write(file, make_noise(48000), 16000, subtype, endian, container)
    np.testing.assert_allclose(decode(file)[1], soundfile.read(file)[0], atol=1e-6)
    content = file.read_bytes()
    last_page = content.rfind(b"OggS")
    for size in (len(content) // 2, len(content) - 10, last_page if last_page > 0 else 30):
        file.write_bytes(content[:size])
        with pytest.raises(UnreadableSoundError, match=r"cut off|cannot be decoded"):
            decode(file)


def test_samples_that_are_not_finite_and_endless_clips_are_damage(tmp_path):
    soundfile.write(tmp_path / "nan.wav", [0.1, np.nan], 8000, "FLOAT")
    with pytest.raises(UnreadableSoundError, match="not finite"):
        decode(tmp_path / "nan.wav")
    file = write_clip(tmp_path / "long.wav", rate=100)
    with file.open("r+b") as stream:
        stream.seek(40)
        stream.write(b"\xff" * 4)
        stream.truncate(25 * 3600 * 100 * 2)
    with pytest.raises(UnreadableSoundError, match="limit of 24 hours"):
        decode(file)


def test_features_are_cached_by_content_and_settings(tmp_path, cache, monkeypatch):
    computed = []
    monkeypatch.setattr(
        sound_reader,
        "compute_log_mel",
        lambda *given: computed.append(1) or compute_log_mel(*given),
    )
    file = write_clip(tmp_path / "yes" / "a.wav")
    first = load(tmp_path).train.get_batch(slice(None))[0]
    file = file.rename(file.with_name("b.wav"))
    assert torch.equal(load(tmp_path).train.get_batch(slice(None))[0], first)
    assert len(computed) == 1
    (stored,) = cache.iterdir()
    stored.write_bytes(stored.read_bytes()[:-160])
    assert torch.equal(load(tmp_path).train.get_batch(slice(None))[0], first)
    load(tmp_path, bands=20)
    write_clip(file, seed=1)
    load(tmp_path)
    assert len(computed) == 4


def test_a_low_rate_and_a_clip_without_a_class_are_named(tmp_path, caplog):
    write_clip(tmp_path / "yes" / "phone.wav", rate=8000)
    assert "upper bands are silent in 1 clip" in load(tmp_path).remarks[0]
    assert "max_frequency: 4000" in caplog.text
    write_clip(tmp_path / "loose.wav")
    with pytest.raises(DataError, match=r"loose\.wav: it is not in the folder of a class"):
        load(tmp_path)


@pytest.mark.parametrize(
    ("names", "choices", "devices", "class_from", "asks"),
    [
        ("ja/1 ja/2 nö/1 new", {}, [], "folder", False),
        ("a/yes/1 a/no/1 b/yes/1", {}, ["a", "b"], "folder", False),
        ("train/yes/1 train/no/1 test/no/1", {}, [], "folder", False),
        ("pi-1/1 pi-2/1", {}, ["pi-1", "pi-2"], None, True),
        ("pi-1/1 pi-2/1", {"target": "folder"}, [], "folder", False),
        ("pump/1 fan/1", {"task": "reconstruction"}, ["fan", "pump"], None, False),
        ("ann/go_1 ann/up_1 bo/go_1 bo/up_1", {}, [], "folder", True),
        ("ann/go_1 ann/up_1 bo/go_1 bo/up_1", {"target": "name"}, ["ann", "bo"], "name", False),
        ("ann/7_1 ann/7_2 ann/8_1 ann/8_2 bo/7_1 bo/7_2", {}, [], "folder", True),
        ("go/go_1 go/go_2 up/up_1 up/up_2", {}, [], "folder", False),
        ("1 2 3", {}, [], None, False),
        ("yes_1 yes_2 no_1 no_2", {}, [], "name", False),
        ("7_ann_1 7_bo_1 8_ann_1 8_bo_1", {"target": "name:1"}, [], "name:1", False),
    ],
)
def test_init_finds_classes_and_devices(tmp_path, names, choices, devices, class_from, asks):
    for name in names.split():
        write_clip(tmp_path / f"{name}.wav", 0.72, 8000)
    found = detect_data(tmp_path, "", DataChoices(**choices))
    settings = Sound(**found.reader_settings)
    assert (found.format, [*found.devices], settings.class_from) == ("sound", devices, class_from)
    assert (settings.max_frequency, settings.seconds) == (4000, 0.8 if class_from else 0.5)
    assert found.task == ("classification" if class_from else "reconstruction")
    assert bool(found.proposal.question) == asks
    root = Path(tmp_path, *devices[:1])
    assert len(load(root, "classes" if class_from else "none", **found.reader_settings).train)


def test_init_names_a_clip_beside_the_folders_of_classes(hierfl):
    for name in ("yes/1", "no/1", "new"):
        write_clip(Path("data", f"{name}.wav"))
    assert "1 file is not used: new.wav" in hierfl("init", "p", "--data", "data").out


def test_init_refuses_a_classification_without_classes(tmp_path):
    write_clip(tmp_path / "1.wav")
    with pytest.raises(ConfigError, match="no classes"):
        detect_data(tmp_path, "", DataChoices(task="classification"))


def test_new_clips_are_followed_and_a_damaged_one_is_skipped(hierfl, monkeypatch, cache):
    for seed in range(12):
        write_clip(Path("data", "pump", f"{seed}.wav"), 0.1, seed=seed)
    Path("t.yaml").write_text(
        "{task: reconstruction, model: {autoencoder: {hidden: [2]}}, runtime: memory,"
        " data: {root: 'data/{name}', dataset: {sound: {seconds: 0.1, bands: 4}},"
        " partition: {kind: own}}, algorithm: {rounds: 1, edge_steps: 1, batch_size: 4},"
        " edges: [{name: hall, devices: [pump]}]}"
    )
    assert hierfl("run", "t.yaml", "--out", "run").code == 0
    assert hierfl("predict", "run", "data").out.startswith("file,row,mse,")
    monkeypatch.setattr(predict_files, "FOLLOW_POLL_INTERVAL_S", 0)
    write_clip(Path("new", "1.wav"), 0.2, seed=20)
    followed = predict_files.score_paths(load_model("run"), [Path("new")], follow=True)
    file, scores = next(followed)
    assert (Path(file).name, scores["start"].tolist()) == ("1.wav", [0, 0.1])
    Path("new", "2.wav").write_bytes(b"RIFF")
    soundfile.write("new/3.wav", np.sin(np.arange(4410) / 5), 44100)
    file, scores = next(followed)
    assert Path(file).name == "3.wav"
    assert scores["mse"][0] > scores["threshold"][0]
    write_clip(Path("new", "1.wav"), 0.3, seed=20)  # the recorder has only paused
    file, scores = next(followed)
    assert (Path(file).name, len(scores["start"])) == ("1.wav", 3)
    assert len([*cache.iterdir()]) == 12  # only the clips of the training


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("levels", ["absolute", "relative"])
def test_an_onnx_file_gives_the_answers_of_predict_from_waveforms(hierfl, levels):
    onnxruntime = pytest.importorskip("onnxruntime")
    pytest.importorskip("onnxscript")
    files = [
        write_clip(Path("data", name, f"{seed}.wav"), seconds, seed=seed)
        for name, seconds in (("long", 0.2), ("short", 0.07))
        for seed in range(3)
    ]
    Path("t.yaml").write_text(
        "{model: cnn-1d, runtime: memory, algorithm: {rounds: 1, edge_steps: 1, batch_size: 2},"
        " data: {root: data, dataset: {sound: {seconds: 0.2}}, validation: 0.3},"
        " edges: [{name: hall, devices: 1}]}"
    )
    choice = f"data.dataset.sound.levels={levels}"
    assert hierfl("run", "t.yaml", "--out", "run", "--set", choice).code == 0
    assert "16000 samples a second" in hierfl("export", "run", "--out", "m.onnx").out
    waveforms = [np.pad(samples, (0, 3200 - len(samples))) for _, samples in map(decode, files)]
    (logits,) = onnxruntime.InferenceSession("m.onnx").run(None, {"input": np.float32(waveforms)})
    scores = [scores for _, scores in predict_files.score_paths(load_model("run"), files)]
    expected = np.concatenate([piece_scores["probability"] for piece_scores in scores])
    np.testing.assert_allclose(special.softmax(logits, 1).max(1), expected, atol=1e-4)
