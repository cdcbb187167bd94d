"""Journals of formats 1 and 2 answer today's messages, and today's files can follow theirs."""

from __future__ import annotations

import hashlib
import math
import struct
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from hierfl.apps.journal import ReplyJournal, digest_messages, serialize_replies
from hierfl.errors import IncompatibleReleaseError
from hierfl.flower.compression import payloads, server_end
from hierfl.flower.compression.flat import compressor
from hierfl.flower.compression.uplink import RoundedUpdate, round_update
from hierfl.flower.edges import node_metrics
from hierfl.flower.wire import ONEBIT_RECORD_KEY
from hierfl.link.flower_compat import ensure_task_identity
from tests.unit.apps.journal_exchanges import answered, asked, keep, recall

MARKERS = ("seed", "pushes", "decoded", "measured-steps", "deflated-bytes")
MODEL = np.linspace(-1, 1, 4096, dtype=np.float32)


def write_journal(folder: Path, markers: int, *exchanges: tuple[bytes, list[Message]]) -> None:
    """Write digests and their replies in format 1, with the first of the marker files."""
    for name in ("run", *MARKERS[:markers]):
        (folder / name).write_text("ab" * 16)
    for number, (digest, replies) in enumerate(exchanges, 1):
        data = b"".join([digest, struct.pack("<3Q", 2, 1, 2), *serialize_replies(replies)])
        (folder / f"{number:06}.replies").write_bytes(hashlib.sha256(data).digest() + data)


def make_exchange(messages: list[Message]) -> tuple[bytes, list[Message]]:
    replies = [Message(RecordDict(), reply_to=message) for message in messages]
    return digest_messages(messages), replies


def recall_messages(journal: ReplyJournal, messages: list[Message]) -> list[Message] | None:
    return journal.recall_replies(journal.start_hashing(messages), messages)


def compress(end, *models: np.ndarray) -> list[list[Message]]:
    """Return a batch for each model, as an end sends them."""
    ensure_task_identity(1)
    batches = [[Message(RecordDict({"a": ArrayRecord([model])}), 1, "train")] for model in models]
    for batch in batches:
        end.encode_requests(batch)
    return batches


@pytest.fixture
def compress_flat(monkeypatch):
    def compress_anew(*models):
        monkeypatch.setattr(compressor, "_SESSION_COUNTER", count())
        return compress(compressor.ModelCompressor("sign", "sign"), *models)

    return compress_anew


def test_todays_files_follow_those_of_format_1_which_stay_as_they_are(tmp_path):
    write_journal(tmp_path, 2, (digest_messages(asked(1)), answered(asked(1))))
    before = {file: file.read_bytes() for file in tmp_path.iterdir()}
    with closing(ReplyJournal(tmp_path, "0.5.0")) as first:
        assert first.is_of_other_release and first.is_next_flat and recall(first, 1)
        keep(first, 2)
    with closing(ReplyJournal(tmp_path, "0.5.0")) as second:
        assert not second.is_of_other_release and recall(second, 1)
        assert not second.is_next_flat and recall(second, 2)
    assert {file: file.read_bytes() for file in before} == before


def test_a_run_without_a_secret_goes_on_with_the_draws_that_it_had(tmp_path):
    write_journal(tmp_path, 0)
    for _ in range(2):
        ReplyJournal(tmp_path).seed_global_rngs()
        assert np.random.random() == np.random.RandomState(0xABABABAB).random()


def test_a_run_with_a_secret_goes_on_with_the_draws_that_it_had(tmp_path):
    write_journal(tmp_path, 1)
    ReplyJournal(tmp_path).seed_global_rngs()
    assert np.random.random() == np.random.RandomState(np.full(4, 0xABABABAB, "u4")).random()


def test_pushes_are_omitted_only_up_to_the_last_exchange_that_was_saved_without_them(tmp_path):
    write_journal(tmp_path, 1, make_exchange(asked(1)))
    with closing(ReplyJournal(tmp_path)) as journal:
        assert journal.omits_pushes and recall(journal, 1) and not journal.omits_pushes


def test_messages_are_recognized_without_the_record_for_edges(tmp_path):
    write_journal(tmp_path, 1, make_exchange(asked(1)), make_exchange(asked(2)))
    with closing(ReplyJournal(tmp_path)) as journal:
        for number, is_saved in ((1, True), (5, False)):
            messages = asked(number)
            node_metrics.request_node_metrics(FedAvg(), messages)
            assert (recall_messages(journal, messages) is not None) == is_saved


def test_exchanges_that_were_saved_by_node_answer_one_batch(tmp_path):
    by_node = [make_exchange([message]) for message in asked(1, order=-1)]
    write_journal(tmp_path, 2, *by_node, make_exchange(asked(2)))
    with closing(ReplyJournal(tmp_path, "0.4.0")) as journal:
        recalled = recall_messages(journal, asked(1))
        assert [reply.metadata.src_node_id for reply in recalled] == [2, 1]
        assert recall(journal, 2)


@pytest.mark.parametrize(
    ("release", "models", "accepted"),
    [
        ("0.4.0", (MODEL, 3 * MODEL), 2),  # only the former compressor could tell
        ("0.4.0", (3 * MODEL,), 0),
        ("0.5.0", (MODEL, 3 * MODEL), 1),
    ],
)
def test_other_flat_messages_are_refused_where_that_can_be_known(
    tmp_path, compress_flat, release, models, accepted
):
    write_journal(tmp_path, 2, *map(make_exchange, compress_flat(MODEL, 2 * MODEL)))
    batches = compress_flat(*models)
    with closing(ReplyJournal(tmp_path, release)) as journal:
        assert all(recall_messages(journal, batch) for batch in batches[:accepted])
        for batch in batches[accepted:]:
            with (
                pytest.raises(IncompatibleReleaseError, match=f"hierfl {release} began"),
                journal.enforce_refusal(),
                suppress(Exception),  # as a ServerApp may
            ):
                recall_messages(journal, batch)
        assert journal.remaining_exchanges == 2 - accepted


@pytest.mark.parametrize(("factor", "is_saved"), [(1, True), (2, False)])
def test_messages_are_compared_with_the_record_of_0_7(tmp_path, monkeypatch, factor, is_saved):
    batches = []
    for model in (MODEL, factor * MODEL):
        monkeypatch.setattr(server_end, "_SESSION_COUNTER", count())
        batches += compress(server_end.ServerEnd(), model)
    record = batches[0][0].content[ONEBIT_RECORD_KEY]
    del record["inflates"]
    record.update({"last": b"", "changes": []})
    write_journal(tmp_path, 4, make_exchange(batches[0]))
    with closing(ReplyJournal(tmp_path, "0.7.0")) as journal:
        assert (recall_messages(journal, batches[1]) is not None) == is_saved


@pytest.mark.parametrize("adds_to_exact", [True, False])
def test_an_update_of_0_6_gets_its_range(tmp_path, adds_to_exact):
    (batch,) = compress(server_end.ServerEnd(), MODEL)
    trained = np.abs(MODEL) * (np.arange(4096) > 9)  # with values that have become zero
    update, _ = round_update(trained, np.abs(MODEL) + 0.01, 0, None, 0.01)
    payload = bytearray(update.to_bytes()[:-24])
    payload[4] = adds_to_exact
    array = payloads.wrap_payload(ArrayRecord([MODEL])["0"], payloads.Form.UPDATE, payload)
    content = RecordDict(
        {"a": ArrayRecord({"0": array}), ONEBIT_RECORD_KEY: ConfigRecord({"format": 2})}
    )
    write_journal(tmp_path, 3, (bytes(32), [Message(content, reply_to=batch[0])]))
    with closing(ReplyJournal(tmp_path, "0.6.0")) as journal:
        (reply,) = recall_messages(journal, batch)
    found = RoundedUpdate.read(payloads.open_payload(reply.content["a"]["0"])[1], MODEL.shape)
    assert payloads.is_compressed(reply.content) and found.zeroed.sum() == 10
    assert (found.least, found.greatest) == (0, math.inf)
    assert found.error == update.steps.step / math.sqrt(12)
    assert bool(journal.replay_warnings) != adds_to_exact
