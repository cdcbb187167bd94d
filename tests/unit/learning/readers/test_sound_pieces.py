"""Neither the padding of a clip nor its microphone shows in the inputs of a model."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from scipy import signal
from scipy.io import wavfile
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import cross_val_score

from hierfl.config.data_section import Sound
from hierfl.learning.data.readers.base import ReadRequest
from hierfl.learning.data.readers.sound import SoundReader
from hierfl.learning.models.waveform_model import WaveformModel
from hierfl.migrate.run_config import migrate_config
from hierfl.scaffold.detect import DataChoices, detect_data

RATE = 8000
KEYS = {"max_frequency": 4000, "cache": False}


def make_room(samples, seed=0):
    return np.random.default_rng(seed).normal(0, 0.003, samples)


def make_beep(samples, seed=0):
    clip = make_room(samples, seed)
    clip[800:2400] += 0.05 * np.hanning(1600) * np.sin(np.arange(1600))
    return clip


def write_clips(root, classes):
    for name, clips in classes.items():
        (root / name).mkdir(exist_ok=True)
        for number, clip in enumerate(clips):
            wavfile.write(root / name / f"{number:03}.wav", RATE, np.float32(clip))


def load(root, classes, **keys):
    write_clips(root, classes)
    return SoundReader(Sound(**KEYS, **keys)).load(ReadRequest(root, "classes", "pi-1"))


def compute_inputs(root, clips, **keys):
    pieces = load(root, {"all": clips}, **keys).train
    return pieces.take_subset(torch.arange(len(pieces))).get_batch(slice(None))[0].numpy()


@pytest.mark.some(1)
@pytest.mark.parametrize("samples", [2400, 7750])
@pytest.mark.parametrize("keys", [{}, {"levels": "relative"}, {"padding": "zeros"}], ids=str)
def test_only_silence_tells_short_noise_from_long_noise(tmp_path, keys, samples):
    is_short = np.arange(80) % 2
    clips = [make_room(samples if short else RATE, seed) for seed, short in enumerate(is_short)]
    loudness = compute_inputs(tmp_path, clips, **keys).mean(2)
    accuracy = cross_val_score(LogisticRegression(max_iter=2000), loudness, is_short).mean()
    assert accuracy > 0.95 if "padding" in keys else accuracy < 0.7


def test_a_trimmed_clip_continues_with_its_room_and_not_with_its_sound(tmp_path):
    beep = make_beep(RATE)
    clips = [beep, beep[:4000], np.pad(beep[:4000], (0, 4000))]
    whole, trimmed, padded = compute_inputs(tmp_path, clips)
    np.testing.assert_array_equal(trimmed, padded)
    np.testing.assert_array_equal(trimmed[:24], whole[:24])
    assert trimmed[24:].mean() == pytest.approx(whole[24:].mean(), abs=1)
    assert trimmed[24:].max() < whole.max() - 20


@pytest.mark.parametrize("keys", [{}, {"levels": "relative"}, {"padding": "zeros"}], ids=str)
def test_an_exported_model_prepares_pieces_as_the_reader_does(tmp_path, keys):
    clips = [make_beep(RATE)[:samples] for samples in (50, 3001, 7900, RATE)] + [np.zeros(RATE)]
    waveforms = np.float32([np.pad(clip, (0, RATE - len(clip))) for clip in clips])
    model = WaveformModel(torch.nn.Identity(), Sound(**KEYS, **keys))
    expected = compute_inputs(tmp_path, clips, **keys)
    assert np.isfinite(expected).all()
    np.testing.assert_allclose(model(torch.from_numpy(waveforms)), expected, atol=0.01)


def test_relative_levels_hardly_depend_on_the_microphone(tmp_path):
    beep = make_beep(RATE)
    clips = [beep, beep / 10, beep * 10, signal.lfilter([1, -0.97], 1, beep)]
    usual, *others = compute_inputs(tmp_path, clips, levels="relative")
    assert (abs(others - usual).mean((1, 2)) < [0.05, 0.05, 1.5]).all()
    usual, *others = compute_inputs(tmp_path, clips)
    assert (abs(others - usual).mean((1, 2)) > 5).all()


def test_a_class_with_much_more_padding_is_named_with_a_remedy_that_works(tmp_path):
    classes = {"beep": [make_beep(3200)], "room": [make_room(3 * RATE)]}
    (warning,) = load(tmp_path, classes).notes[0].remarks
    assert "'beep' are shorter than those of 'room'" in warning
    assert not load(tmp_path, classes, seconds=float(warning.split()[-1])).notes


@pytest.mark.parametrize(
    ("make_other", "task", "levels"),
    [(make_beep, None, "relative"), (make_room, None, None), (make_beep, "reconstruction", None)],
)
def test_init_keeps_loudness_where_it_is_needed(tmp_path, make_other, task, levels):
    off = [make_room(3200, seed) for seed in range(15)]
    on = [5 * make_other(3200, seed) for seed in range(15, 30)]
    write_clips(tmp_path, {"idle": off, "busy": on})
    assert detect_data(tmp_path, "", DataChoices(task=task)).reader_settings.get("levels") == levels


@pytest.mark.parametrize(("stored_format", "padding"), [(3, "zeros"), (4, None)])
def test_a_stored_run_keeps_its_padding(stored_format, padding):
    tree = migrate_config({"format": stored_format, "data": {"dataset": {"sound": {}}}})
    assert Sound(**tree["data"]["dataset"]["sound"]).padding == padding
