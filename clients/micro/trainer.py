"""A trainer that lets a board compute: its requests for weights, rounds, steps and evaluations."""

from __future__ import annotations

import math
import struct
from zlib import crc32

import numpy as np

from hierfl.algorithms.base import Step
from hierfl.clients.micro.alarms import fit_board_alarm
from hierfl.clients.micro.board_data import BoardData
from hierfl.clients.micro.evaluation import parse_evaluation
from hierfl.clients.micro.frames import CHECKSUM, BaseSource, BoardRequest, MessageKind, StepFlags
from hierfl.clients.micro.model_setup import make_setup
from hierfl.codecs.scales import RowColumnMeans, ScalesCodec
from hierfl.config import Config
from hierfl.datastats.facts import Facts
from hierfl.errors import PayloadError
from hierfl.numerics.buffers import Vector
from hierfl.numerics.layout import Layout
from hierfl.numerics.signs import check_packed_bits, count_packed_bytes
from hierfl.numerics.zero_signs import PATTERN_COORDINATES, make_cancelling_thresholds
from hierfl.planning.boards import check_model_fits, list_layer_sizes, make_layout
from hierfl.protocol.evaluation_sums import EvaluationSums
from hierfl.protocol.vectors import vector_to_bytes, view_finite_vector

WEIGHTS_PER_FRAME = 256
"""The whole model travels in parts, so that a board needs no second buffer of its size."""

_STEP_HEADER = struct.Struct("<fffIIIHB")
_ROUND_HEADER = struct.Struct("<IIB")


class MirroredModel:
    """The gateway's copy of a board's weights, as a `Model`."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.weights: Vector = np.zeros(layout.d, np.float32)
        self.buffer_layout = Layout((), ())

    @property
    def checksum(self) -> bytes:
        """The CRC-32 of the weights, as a board sends it."""
        return CHECKSUM.pack(crc32(vector_to_bytes(self.weights)))

    def buffers(self) -> np.ndarray:
        """Return an empty vector: the models of boards have no buffers."""
        return np.zeros(0, np.float32)

    def set_buffers(self, buffers: np.ndarray) -> None:
        """Do nothing; see `buffers`."""

    def release_gradient(self) -> None:
        """Do nothing: gradients stay on the board."""


class BoardTrainer:
    """Sets up a board for a model, and keeps the board's weights equal to its own copy.

    All methods raise `BoardLost` if the board is gone, and PayloadError for a malformed reply.

    Args:
        config: the federation's resolved configuration.
        request: sends a request to the board, and returns the reply.
        facts: the summary of all nodes' data.
        data: the summary of the board's rows; None if it only receives a trained model.
        name: the board's name, which selects its batch size.

    Attributes:
        model: the gateway's copy of the weights.
        examples: the number of the board's training rows.

    Raises:
        ConfigError: if the model is too large for the board.
        DataError: if the board lacks a column of the model.
    """

    def __init__(
        self,
        config: Config,
        request: BoardRequest,
        facts: Facts,
        data: BoardData | None = None,
        name: str = "",
    ) -> None:
        check_model_fits(config, facts)
        sizes = list_layer_sizes(config, facts)
        self.model = MirroredModel(make_layout(sizes))
        self.examples = data.facts.examples if data else 0
        self.has_final_model = False
        self._config = config
        self._batch_size = min(config.algorithm.batch_size_of(name), self.examples)
        self._request = request
        self._facts = facts
        self._data = data
        self._unsent_decision = b""
        self._zero_signs = b""
        self._means = RowColumnMeans(self.model.layout)
        self._scales_codec = ScalesCodec(self.model.layout)
        request(MessageKind.SETUP, make_setup(config, facts, data))

    # -- rounds ----------------------------------------------------------------------------------

    def begin_round(self, run: str, round_: int, source: BaseSource, change: bytes = b"") -> None:
        """Set the board to a round's base, `model.weights`; send all weights only if needed.

        Args:
            run: the run's identifier.
            round_: the round.
            source: where the board takes the base.
            change: with `BaseSource.CHANGE`, the downlink's payload.
        """
        self._unsent_decision = b""

        def is_at_base(source: BaseSource, payload: bytes) -> bool:
            header = _ROUND_HEADER.pack(crc32(run.encode()), round_, source)
            return self._request(MessageKind.ROUND, header + payload) == self.model.checksum

        if source == BaseSource.WEIGHTS or not is_at_base(source, change):
            self._send_weights()
            if not is_at_base(BaseSource.WEIGHTS, b""):
                raise PayloadError("a wrong checksum of the weights that it was just given")

    def store_model(self, with_alarm: bool = False) -> None:
        """Let the board store `model.weights` as the trained model, which ends its run.

        Args:
            with_alarm: whether the board stores a threshold that is fitted to its rows.
        """
        checksum = self.model.checksum
        alarm = b""
        if with_alarm and self._data is not None:
            self._send_weights()  # the board may have the weights of a later round than the best
            alarm = fit_board_alarm(self._config, self._request, self._data)
        if self._request(MessageKind.FINISH, checksum + alarm) != checksum:
            self._send_weights()
            if self._request(MessageKind.FINISH, checksum + alarm) != checksum:
                raise PayloadError("a wrong checksum of the weights that it was just given")

    def _send_weights(self) -> None:
        weights = self.model.weights
        for first in range(0, weights.size, WEIGHTS_PER_FRAME):
            part = vector_to_bytes(weights[first : first + WEIGHTS_PER_FRAME])
            self._request(MessageKind.WEIGHTS, struct.pack("<I", first) + part)

    def evaluate(self, metric: str) -> EvaluationSums | None:
        """Evaluate the base on the board's held-out rows; None: there are none."""
        if self._data is None or not self._data.held_out:
            return None
        reply = self._request(MessageKind.EVALUATE, b"")
        return parse_evaluation(self._config, self._facts, self._data, reply)

    def evaluate_former(self, metric: str) -> EvaluationSums | None:
        """Evaluate the previous run's model, which has the same scaling as this run's model."""
        return self.evaluate(metric)

    def export_state(self) -> bytes:
        """Return no state for the checkpoint: the board keeps its own in flash."""
        return b""

    def restore_state(self, state: bytes) -> None:
        """Do nothing; see `export_state`."""

    # -- steps -----------------------------------------------------------------------------------

    def queue_decision(self, decision: bytes, at: Step) -> None:
        """Note a decision for the board, which gets it with the request for its next ballot."""
        if self._unsent_decision:
            header = _STEP_HEADER.pack(at.lr, 0, 0, 0, 0, 0, 0, StepFlags.HAS_DECISION)
            self._request(MessageKind.STEP, header + self._unsent_decision)
        self._unsent_decision = decision

    def compute_ballot(self, at: Step) -> tuple[bytes, float] | None:
        """Return the board's ballot and loss; None if its gradient is not finite."""
        sends_scales = self._config.algorithm.name == "ef-lion" and at.step == at.first_step
        reply = self._request(MessageKind.STEP, self._make_step_request(at, sends_scales))
        if not reply:
            return None
        if reply[4:8] != self.model.checksum:
            raise PayloadError("a ballot on other weights than the gateway's")
        loss = float(view_finite_vector(reply[:4], 1)[0])
        end = 8 + count_packed_bytes(self.model.layout.d)
        signs = check_packed_bits(reply[8:end], self.model.layout.d).tobytes()
        means = view_finite_vector(reply[end:], self._means.size if sends_scales else 0)
        return (self._exchange_scales(means) if sends_scales else b"") + signs, loss

    def _make_step_request(self, at: Step, sends_scales: bool) -> bytes:
        settings = self._config.algorithm
        if settings.name == "ef-lion":
            decay = 1.0
            factor = at.weight
            flags = StepFlags.WANTS_MEANS if sends_scales else StepFlags.FEEDS_BACK
        else:
            decay = settings.momentum
            factor = 1 - settings.momentum
            flags = StepFlags(0)
        rest = self._unsent_decision
        self._unsent_decision = b""
        if rest:
            flags |= StepFlags.HAS_DECISION
        turn, is_opposite = at.locate_zero_signs()
        thresholds = make_cancelling_thresholds(at.device, at.devices, 0, opposite=False)
        zero_signs = np.packbits(thresholds > 0, bitorder="little").tobytes()
        if zero_signs != self._zero_signs:
            self._zero_signs = zero_signs
            rest += zero_signs
            flags |= StepFlags.HAS_ZERO_SIGNS
        if is_opposite:
            flags |= StepFlags.INVERTS_ZERO_SIGNS
        first, stride = draw_minibatch(at, self.examples)
        turn %= PATTERN_COORDINATES
        header = _STEP_HEADER.pack(
            at.lr, decay, factor, self._batch_size, first, stride, turn, flags
        )
        return header + rest

    def _exchange_scales(self, means: np.ndarray) -> bytes:
        """Return the scales' payload; tell the board what the edge will decode from it."""
        with np.errstate(all="ignore"):
            magnitudes = self._means.expand_to_scales(means)
        if (means < 0).any() or not np.isfinite(magnitudes).all():
            raise PayloadError("means of magnitudes that are negative or too large")
        payload = self._scales_codec.encode(magnitudes)
        factors = self._means.compute_means(self._scales_codec.decode(payload))
        for shape, place in zip(self._means.shapes, self._means.slices, strict=True):
            if shape:  # a scale is then the product of its row's and its column's factor
                columns = factors[place][shape[0] :]
                columns /= max(columns.mean(), np.finfo(np.float32).tiny)
        self._request(MessageKind.SCALES, vector_to_bytes(factors))
        return payload


def draw_minibatch(at: Step, rows: int) -> tuple[int, int]:
    """Return the first row of a step's minibatch, and the distance to each next one modulo `rows`.

    The distance has no factor in common with `rows`, so that no row is drawn twice.
    """
    generator = at.draw("minibatch")
    while True:
        first, stride = generator.integers(rows, size=2).tolist()
        if math.gcd(stride, rows) == 1:
            return first, stride
