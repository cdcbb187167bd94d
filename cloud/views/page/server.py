"""The live page: a view that serves the state of a run to browsers, from a thread of its own.

The page is a single document, which receives the state and its changes as server-sent events.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import logging
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, override

import uvicorn
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.middleware import Middleware
from starlette.middleware.trustedhost import TrustedHostMiddleware
from starlette.requests import Request
from starlette.responses import (
    FileResponse,
    HTMLResponse,
    PlainTextResponse,
    Response,
    StreamingResponse,
)
from starlette.routing import Route
from starlette.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol

from hierfl.cloud.views.base import View
from hierfl.cloud.views.page import content
from hierfl.cloud.views.page.document import load_page_html
from hierfl.cloud.views.page.endpoint import HttpEndpoint, get_or_create_token
from hierfl.cloud.views.page.finished import FinishedRunState
from hierfl.cloud.views.page.nodes import FINAL_PHASES
from hierfl.cloud.views.page.result import ResultSerializer, is_offered
from hierfl.cloud.views.state import RunState
from hierfl.config import CLOUD, Config
from hierfl.errors import HierflError
from hierfl.file_names import RunFiles
from hierfl.records.events import read_events
from hierfl.records.json_files import JsonRow
from hierfl.records.metrics import read_metrics
from hierfl.runs.repeated import format_run_history

log = logging.getLogger(__name__)

REFRESH_INTERVAL_S = 0.2
"""Seconds between two updates of the browsers."""

CHART_INTERVAL_PER_ROUND_S = 0.005
"""Seconds between two redraws of the charts, per round shown. Drawing thus takes a constant small
share of the CPU, also in a long run, where one more round is hardly visible."""

KEEPALIVE_INTERVAL_S = 10.0
"""Seconds after which a browser receives an empty change; page.js gives up a silent connection."""

MAX_CONCURRENT_REQUESTS = 64
SHUTDOWN_TIMEOUT_S = 3.0

MAX_CONNECTIONS = 128
"""Anyone who reaches the address can open connections. They use descriptors of the process, which
also needs some for files and for the links."""

REQUEST_TIMEOUT_S = 10.0
"""Seconds in which a connection must send its request; each connection serves only one."""

CONNECTION_CLOSE_HEADERS = [("Connection", "close")]
"""Headers of all responses, which make clients close the connection after one request."""

DOWNLOAD_LABELS = {
    RunFiles.REPORT: "Open the report",
    RunFiles.BEST_WEIGHTS: "Download the best model",
    RunFiles.BEST_DESCRIPTION: "The best model's description",
    RunFiles.WEIGHTS: "Download the model",
    RunFiles.APP_WEIGHTS: "Download the model",
    RunFiles.DESCRIPTION: "The model's description",
    RunFiles.METRICS: "Metrics",
}
"""The files of a finished run that the page offers. No other file of the run folder is served."""

LAST_MODEL_LABELS = {
    RunFiles.WEIGHTS: "The last round's model",
    RunFiles.DESCRIPTION: "The last model's description",
}
"""The labels of these files beside a best model, which is then the model that counts."""

NodeControls = Mapping[str, Callable[[str], str]]

SECURITY_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; "
        "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; "
        "frame-ancestors 'none'"
    ),
    "Referrer-Policy": "no-referrer",  # an address may hold the token
    "X-Content-Type-Options": "nosniff",
}


class BackgroundHttpServer(View):
    """Serves an ASGI app in a thread from construction until `close`; `name` is for the log."""

    def __init__(self, app: ASGIApp, endpoint: HttpEndpoint, name: str) -> None:
        self._listener = endpoint.listener
        self._name = name
        self._server = uvicorn.Server(
            uvicorn.Config(
                app,
                loop="asyncio",
                http=_LimitedHttpConnection,
                headers=CONNECTION_CLOSE_HEADERS,
                backlog=MAX_CONNECTIONS,  # asyncio accepts as many at once
                ws="none",
                lifespan="off",
                log_config=None,
                access_log=False,
                server_header=False,
                limit_concurrency=MAX_CONCURRENT_REQUESTS,
                timeout_graceful_shutdown=int(SHUTDOWN_TIMEOUT_S),
            )
        )
        self._thread = threading.Thread(target=self._run_server, name=name, daemon=True)
        self._thread.start()

    @override
    def close(self) -> None:
        """Stop the server when all responses are complete, or after `SHUTDOWN_TIMEOUT_S`."""
        self._server.should_exit = True
        self._thread.join(2 * SHUTDOWN_TIMEOUT_S)

    def _run_server(self) -> None:
        logging.getLogger("uvicorn.error").setLevel(logging.ERROR)  # anyone can cause warnings
        try:
            asyncio.run(self._server.serve([self._listener]))
        except Exception as error:
            log.warning("%s has failed: %s: %s", self._name, type(error).__name__, error)
        finally:
            self._listener.close()


class LivePageServer(BackgroundHttpServer):
    """Serves a run's page; `close` waits until all browsers have the final state.

    Args:
        state: the state of the run.
        folder: the run folder; its earlier rounds are shown.
        endpoint: the address.
        controls: actions by name; each takes a node's name and returns a message. With controls,
            every browser needs a token.

    Raises:
        HierflError: if the run folder cannot be read, or a token cannot be written there.
    """

    def __init__(
        self,
        state: RunState,
        folder: Path,
        endpoint: HttpEndpoint,
        controls: NodeControls | None = None,
    ) -> None:
        self._controls = controls or {}
        self._downloads = {
            name: folder / name
            for name in DOWNLOAD_LABELS
            if is_offered(name, state.summary) and (folder / name).is_file()
        }
        repeats = state.config.repeat is not None  # then all runs have one address
        home = folder.parent if repeats else folder
        self._token = get_or_create_token(endpoint, home, always_required=bool(self._controls))
        self.url = endpoint.format_url(self._token)
        self._state = state
        self._result = ResultSerializer(state)
        state.attach_folder(folder)
        state.resume(
            _read_lines(read_metrics, folder / RunFiles.METRICS),
            _read_lines(read_events, folder / RunFiles.EVENTS),
        )
        for line in format_run_history(home) if repeats else ():
            state.add_line(CLOUD, line)
        self._page_state = dict[str, Any]()
        self._page_state_due_at = 0.0
        self._rows_by_line: dict[int, tuple[Mapping[str, Any], content.ChartRow]] = {}
        self._charts = dict[str, str]()
        self._charted_history = list[Mapping[str, Any]]()
        self._charts_due_at = 0.0
        super().__init__(self._create_app(endpoint), endpoint, "the live page")

    # -- in the page's thread --------------------------------------------------------------------

    def _get_page_state(self, is_fresh: bool) -> dict[str, Any]:
        """Return all that the page shows; browsers share a recent value, unless `is_fresh`."""
        if is_fresh or time.monotonic() >= self._page_state_due_at:
            history = self._state.history
            has_best = RunFiles.BEST_WEIGHTS in self._downloads
            labels = DOWNLOAD_LABELS | (LAST_MODEL_LABELS if has_best else {})
            page_state = content.build_full_state(self._state, self._get_rows(history))
            page_state["now"]["result"] = self._result.serialize()
            self._page_state = page_state | {
                "charts": self._get_charts(history, is_fresh),
                "controls": [*self._controls],
                "downloads": [[labels[name], name] for name in self._downloads],
            }
            self._page_state_due_at = time.monotonic() + REFRESH_INTERVAL_S / 2
        return self._page_state

    def _get_rows(self, history: Sequence[Mapping[str, Any]]) -> list[content.ChartRow]:
        """Return the rows of the history's lines; each line is converted only once."""
        known = self._rows_by_line  # it holds the lines too, so that their ids stay in use
        self._rows_by_line = {
            id(line): known.get(id(line)) or (line, content.extract_chart_row(line))
            for line in history
        }
        return [row for _, row in self._rows_by_line.values()]

    def _get_charts(self, history: list[Mapping[str, Any]], is_fresh: bool) -> dict[str, str]:
        """Return the charts; those of a long run are drawn less often, unless `is_fresh`."""
        now = time.monotonic()
        if history is not self._charted_history and (is_fresh or now >= self._charts_due_at):
            self._charts = content.render_charts(history, self._state.config.evaluate.metric)
            self._charted_history = history
            self._charts_due_at = now + CHART_INTERVAL_PER_ROUND_S * len(history)
        return self._charts

    # -- what browsers ask for -------------------------------------------------------------------

    def _create_app(self, endpoint: HttpEndpoint) -> Starlette:
        # Starlette cuts the Host header at the first colon, which leaves "[" of "[::1]:80".
        hosts = ["127.0.0.1", "localhost", "[", endpoint.public_host]
        guard = Middleware(
            TrustedHostMiddleware,  # guards against DNS rebinding
            allowed_hosts=hosts if endpoint.is_loopback else ["*"],
        )
        routes = [Route("/", self._serve_document), Route("/events", self._serve_events)]
        routes += [Route(f"/{name}", self._serve_download) for name in self._downloads]
        if self._controls:
            routes.append(Route("/control", self._serve_control, methods=["POST"]))
        return Starlette(routes=routes, middleware=[guard])

    def _check_token(self, request: Request) -> Response | None:
        given = request.query_params.get("token", "")
        if not self._token or hmac.compare_digest(given.encode(), self._token.encode()):
            return None
        return PlainTextResponse(
            "The token is missing or wrong: use the address that hierfl printed for this run.\n",
            status_code=403,
            headers=SECURITY_HEADERS,
        )

    async def _serve_document(self, request: Request) -> Response:
        return self._check_token(request) or HTMLResponse(
            load_page_html(), headers=SECURITY_HEADERS
        )

    async def _serve_download(self, request: Request) -> Response:
        """Send a file of `DOWNLOAD_LABELS`; browsers show the report, and save the others."""
        if refused := self._check_token(request):
            return refused
        file = self._downloads[request.url.path.removeprefix("/")]
        if not file.is_file():
            return PlainTextResponse(f"{file.name} has been removed.\n", status_code=404)
        saved_as = None if file.suffix == ".html" else file.name
        return FileResponse(file, headers=SECURITY_HEADERS, filename=saved_as)

    async def _serve_events(self, request: Request) -> Response:
        return self._check_token(request) or StreamingResponse(
            self._stream_updates(), media_type="text/event-stream", headers=SECURITY_HEADERS
        )

    async def _serve_control(self, request: Request) -> Response:
        """Run an action on a node: ?do=ACTION&node=NAME."""
        if refused := self._check_token(request):
            return refused
        action = self._controls.get(request.query_params.get("do", ""))
        node = request.query_params.get("node", "")
        if action is None:
            return PlainTextResponse("There is no such action.\n", status_code=404)
        if self._state.phase in FINAL_PHASES:
            return PlainTextResponse("The run has ended.\n", status_code=409)
        try:
            done = await run_in_threadpool(action, node)
        except HierflError as error:
            return PlainTextResponse(f"{error.message}\n", status_code=409)
        self._state.add_line(node, f"{done} from the page")
        return PlainTextResponse(f"{node}: {done}\n")

    async def _stream_updates(self) -> AsyncIterator[str]:
        """Yield the whole state, then its changes, until the server closes."""
        shown = self._get_page_state(is_fresh=True)
        yield _format_server_sent_event("whole", shown)
        sent_at = time.monotonic()
        is_closing = False
        while not is_closing:
            await asyncio.sleep(REFRESH_INTERVAL_S)
            is_closing = self._server.should_exit
            current = self._get_page_state(is_fresh=is_closing)
            changes = content.diff_states(shown, current)
            shown = current
            if changes or time.monotonic() - sent_at > KEEPALIVE_INTERVAL_S:
                sent_at = time.monotonic()
                yield _format_server_sent_event("change", changes)
        yield _format_server_sent_event("bye", None)


class _LimitedHttpConnection(H11Protocol):
    """An HTTP connection that is closed if there are too many, or if it sends no request."""

    @override
    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Close the connection if there are too many."""
        super().connection_made(transport)
        if len(self.connections) > MAX_CONNECTIONS:
            transport.abort()
        else:
            self.loop.call_later(REQUEST_TIMEOUT_S, self._close_if_idle)

    def _close_if_idle(self) -> None:
        """Close the connection if it has had no request."""
        if self.cycle is None:
            self.transport.abort()


def serve_page(
    state: RunState,
    folder: Path,
    endpoint: HttpEndpoint,
    controls: NodeControls | None = None,
) -> None:
    """Add the live page to the views of a run, and print its address; see `LivePageServer`."""
    page = LivePageServer(state, folder, endpoint, controls)
    state.add_views(page)
    print(f"page: {page.url}", flush=True)


@contextmanager
def serve_page_between_runs(
    config: Config, endpoint: HttpEndpoint, last: Path, awaited: str
) -> Iterator[None]:
    """Show the last run, with its report and its model, while all nodes wait for the next one.

    Args:
        config: the configuration, with `repeat`.
        endpoint: the page's address, which stays open for the next run.
        last: the folder of the last run.
        awaited: the next run, and when it begins.
    """
    state = RunState(config)
    with suppress(HierflError):  # the last run may have stayed unfinished
        state = FinishedRunState(config, last)
    state.pause(awaited)
    serve_page(state, last, endpoint.duplicate())
    with closing(state):
        yield


@contextmanager
def serve_finished_page(config: Config, endpoint: HttpEndpoint, folder: Path) -> Iterator[None]:
    """Show a finished run, with its report and its model, until the `with` block ends.

    If the run folder cannot be read, this is logged and there is no page: the cloud must still
    answer the nodes that have missed the end.
    """
    with ExitStack() as stack:
        try:
            state = stack.enter_context(closing(FinishedRunState(config, folder)))
            serve_page(state, folder, endpoint)
        except HierflError as error:
            log.warning("%s", error)
            endpoint.listener.close()
        yield


def _read_lines(
    read: Callable[[Path], tuple[Sequence[JsonRow], list[str]]], file: Path
) -> Sequence[JsonRow]:
    """Return the valid lines of a run's file; none if the file cannot be read."""
    try:
        rows, damaged = read(file)
    except HierflError as error:
        log.warning("%s", error)
        return []
    for line in damaged:
        log.warning("%s", line)
    return rows


def _format_server_sent_event(kind: str, data: Any) -> str:
    return f"event: {kind}\ndata: {json.dumps(data, allow_nan=False, separators=(',', ':'))}\n\n"
