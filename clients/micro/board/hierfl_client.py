"""Lets a board take part in runs, in short pieces of work between those of the owner's program."""

import errno
import json
import time

import hierfl_frames as frames
from hierfl_board import DEFAULT_LOG_ROWS, Board
from hierfl_files import IS_MICROPYTHON, describe_error
from hierfl_log import ROWS_PER_WRITE, RowLog
from hierfl_model import load_model

RETRY_MS = 1000
LOG_DELAY_MS = 1000  # rows wait so long for others, since each write wears the flash
BUSY_MS = 5000
FIRST_REFUSAL_MS = 60_000
MAX_REFUSAL_MS = 3_600_000
DEAD_WIFI_MS = 120_000  # after so long without an answer, the board joins its Wi-Fi again
OTHER_RUN_MS = 30_000  # without `repeat`, a board with a model looks so long for another run
STALLED_RUN_S = 600  # the default of `quorum.round_timeout`
IDLE_KINDS = (frames.HELLO, frames.PAUSE)  # these requests are no work for a run


class Clock:
    """Milliseconds since its start; they neither wrap around nor follow the time of day."""

    def __init__(self):
        self._has_ticks = hasattr(time, "ticks_ms")
        self._last = time.ticks_ms() if self._has_ticks else time.monotonic()
        self._total = 0

    def read(self):
        """Return the time; a microcontroller must call this at least every six days."""
        if not self._has_ticks:
            return int(1000 * (time.monotonic() - self._last))
        ticks = time.ticks_ms()
        self._total += time.ticks_diff(ticks, self._last)
        self._last = ticks
        return self._total


class Client:
    """Records a board's rows, and takes part in runs whenever it is polled.

    Args:
        rows: a function that yields the names of the columns, and then each row, as lists.
            None: the CSV files of the folder `data` and the recorded rows are read.
        stays: whether a board with a model waits without end for a run, also without `repeat`.

    Attributes:
        log: the `RowLog` of the recorded rows.
        runs: the number of runs whose end this client has seen.
        refusal: why the gateway has refused the board; None once the board is in a run.
        is_done: whether the one run of a topology without `repeat` is over.
    """

    def __init__(self, rows=None, stays=False):
        with open("settings.json", "rb") as file:
            settings = json.load(file)
        self.log = RowLog(settings.get("log_rows", DEFAULT_LOG_ROWS))
        self.runs = 0
        self.refusal = None
        self.is_done = False
        self._settings = settings
        self._board = Board(settings, rows)
        self._wifi = None
        # Only the modules that this board needs take up its memory.
        if IS_MICROPYTHON and settings["wifi"] and not settings["serial"]:
            self._wifi = __import__("hierfl_wifi").WifiStation(settings["wifi"])
        if settings["serial"]:
            self._make_link = __import__("hierfl_serial").SerialLink
        else:
            self._make_link = __import__("hierfl_tcp").TcpLink
        has_model = self._board.model_checksum is not None
        self._gives_up = has_model and not (stays or settings.get("repeats"))
        self._model = None
        self._link = None
        self._work = None  # the generator that answers the present request
        self._kind = 0
        self._sequence = 0
        self._problem = None  # the last one that was printed
        self._refusal_ms = FIRST_REFUSAL_MS
        self._clock = Clock()
        self._connect_at = 0
        self._pause_until = 0
        self._active_at = 0  # the last attempt to connect, or the last frame in either direction
        self._answered_at = 0  # the last sign that the network works
        self._worked_at = 0  # the end of the last piece of work for a run
        self._logged_at = 0

    @property
    def model(self):
        """The `Model` of the last run; None before the first."""
        if self._model is None and self._board.model_checksum is not None:
            self._model = load_model()
        return self._model

    @property
    def pause_s(self):
        """The seconds for which the board may sleep without polling; 0 if it may not."""
        return max(0, self._pause_until - self._clock.read()) // 1000

    def record(self, row):
        """Add a dict of readings to the log; None marks a gap in time, which no window spans.

        A timer's callback may call this, since only `poll` and `flush` write to the flash.
        """
        self.log.add(row)

    def flush(self):
        """Write all recorded rows to the flash, as is needed before a deep sleep."""
        while self.log.count_queued_rows():
            self.log.write_some()

    def poll(self):
        """Do one short piece of work, and return whether the next one is ready."""
        now = self._clock.read()
        queued = self.log.count_queued_rows()
        try:
            if queued >= ROWS_PER_WRITE or (queued and now - self._logged_at >= LOG_DELAY_MS):
                self._logged_at = now
                self.log.write_some()
                return True
            return self._advance(now)
        except frames.RefusedError as error:
            self.refusal = str(error)
            print("refused:", self.refusal)
            self._disconnect(self._refusal_ms)
            self._pause_until = self._connect_at
            self._answered_at = self._connect_at
            self._refusal_ms = min(2 * self._refusal_ms, MAX_REFUSAL_MS)
        # MicroPython's TLS also raises ValueError, and an ESP32's Wi-Fi RuntimeError.
        except (OSError, ValueError, RuntimeError, MemoryError) as error:
            self._disconnect(RETRY_MS)
            self._note_problem(error)
        return False

    def serve(self, seconds):
        """Poll for so long, and sleep while there is no work; return early when a run ends."""
        runs = self.runs
        end = self._clock.read() + int(1000 * seconds)
        while True:
            is_ready = self.poll()
            left = end - self._clock.read()
            if left <= 0 or self.runs != runs:
                return
            if not is_ready and self._link:
                self._link.wait(min(left, LOG_DELAY_MS))
            elif not is_ready:
                time.sleep(min(left, RETRY_MS // 4) / 1000)

    def has_waited(self, seconds):
        """Return whether no run has had work for so long; within a run, for ten minutes too."""
        if self._link and self._board.trainer:
            seconds = max(seconds, STALLED_RUN_S)
        is_working = self._work and self._kind not in IDLE_KINDS
        return not is_working and self._clock.read() - self._worked_at >= 1000 * seconds

    def close(self):
        """Write the recorded rows, and leave the gateway until the next `poll`."""
        self._disconnect(0)
        self.flush()

    def _advance(self, now):
        if self._work:
            self._continue_work()
            return True
        if not self._link:
            return self._connect(now)
        if self._link.flush() and self._leave_if_free(now):
            return False
        frame = self._link.receive()
        if frame:
            kind, self._sequence, body = frames.parse_frame(frame)
            self._begin_work(kind, body, now)
        elif now - self._active_at > 1000 * self._settings["timeout_s"]:
            raise OSError("the gateway is silent")
        return bool(frame)

    def _connect(self, now):
        if self._gives_up and now > OTHER_RUN_MS:
            self.is_done = True
        if self.is_done or now < self._connect_at:
            return False
        if self._wifi:
            if now - self._answered_at > DEAD_WIFI_MS:
                self._answered_at = now
                self._wifi.restart()
            if not self._wifi.join():
                return False
        self._active_at = now
        self._link = self._make_link(self._settings)
        return True

    def _begin_work(self, kind, body, now):
        self._active_at = now
        self._answered_at = now
        self._problem = None
        self._gives_up = False
        self._kind = kind
        if kind != frames.HELLO:
            self._pause_until = 0
        if kind in (frames.COLUMNS, frames.SUMMARIZE) and self.log.count_queued_rows():
            self.log.write_some()
        self._work = self._board.work_on(kind, body)

    def _continue_work(self):
        reply = None
        try:
            next(self._work)
        except StopIteration as end:
            reply = end.value
            self._work = None
        now = self._clock.read()
        if self._kind not in IDLE_KINDS:
            self._worked_at = now
        if reply or now - self._active_at > BUSY_MS:
            kind, body = reply or (frames.BUSY, b"")
            self._active_at = now
            self._link.send(frames.make_frame(kind, self._sequence, body))
            if kind in (frames.STEP, frames.FINISH):
                self.refusal = None
                self._refusal_ms = FIRST_REFUSAL_MS

    def _leave_if_free(self, now):
        """Disconnect once the reply to the end of a run or to a pause is on its way."""
        board = self._board
        if board.runs != self.runs:
            self._disconnect(RETRY_MS)
        elif board.pause_s:
            self._pause_until = now + 1000 * board.pause_s
            self._answered_at = self._pause_until
            if not self._settings["serial"]:  # a cable costs no energy
                self._disconnect(1000 * board.pause_s)
            board.pause_s = None
        return not self._link

    def _disconnect(self, delay_ms):
        work = self._work
        link = self._link
        self._work = None
        self._link = None
        self._connect_at = self._clock.read() + delay_ms
        if work:
            work.close()  # it may have an open file
        self._board.drop_trainer()
        if self._board.runs != self.runs:
            self.runs = self._board.runs
            self._model = None
            self.is_done = not self._settings.get("repeats")
        if link:
            link.close()

    def _note_problem(self, error):
        if error.args[:1] in ((errno.ECONNREFUSED,), (errno.ECONNRESET,)):
            self._answered_at = self._clock.read()  # the gateway's machine has answered
        text = describe_error(error)
        if text != self._problem:
            print(self._settings["name"], "waits for its gateway:", text)
        self._problem = text


def train(rows=None, patience_s=None):
    """Take part in one run, and store its model; connect again whenever the gateway is lost.

    Args:
        rows: see `Client`.
        patience_s: the seconds to wait while no run has work for the board; None: without a limit.

    Returns:
        Whether a run has ended, and the board has a stored model.

    Raises:
        RefusedError: if the gateway does not admit the board or cannot use its data.
    """
    client = Client(rows, stays=True)
    try:
        while not client.runs:
            client.serve(0.25)
            if client.refusal is not None:
                raise frames.RefusedError(client.refusal)
            if patience_s is not None and client.has_waited(patience_s) and not client.runs:
                return False
    finally:
        client.close()
    return client.model is not None
