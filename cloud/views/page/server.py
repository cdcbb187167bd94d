"""The live page: a view that serves the state of a run to browsers, from a thread of its own.

The page is a single document, which receives updates as server-sent events.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import logging
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from importlib.resources import files
from pathlib import Path
from typing import Any

import uvicorn
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.middleware import Middleware
from starlette.middleware.trustedhost import TrustedHostMiddleware
from starlette.requests import Request
from starlette.responses import HTMLResponse, PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route
from starlette.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol

from hierfl.cloud.views.base import View
from hierfl.cloud.views.page import content
from hierfl.cloud.views.page.endpoint import Endpoint, token_for
from hierfl.cloud.views.state import Change, RunState
from hierfl.config import CLOUD, Config
from hierfl.errors import HierflError
from hierfl.report.chart import CHARTS
from hierfl.runs.repeated import history
from hierfl.runs.results import read_metrics

log = logging.getLogger(__name__)

REFRESH_S = 0.2
"""Seconds between two updates of the browsers."""

CHART_S = 0.005
"""Seconds between two drawings of the charts, for each round in them. So drawing takes the same
small share of the processor in a long run, where a round more is hardly seen."""

ALIVE_S = 10.0
"""Seconds after which a browser receives a comment if there is no update."""

MOST_READERS = 64
CLOSE_S = 3.0

MOST_CONNECTIONS = 128
"""Anyone who reaches the address can open connections. They use descriptors of the process, which
also needs some for files and for the links."""

REQUEST_S = 10.0
"""Seconds in which a request must arrive. With `ONE_REQUEST`, no connection has a second one."""

ONE_REQUEST = [("Connection", "close")]
"""The headers of all responses."""

Controls = Mapping[str, Callable[[str], str]]

SECURITY = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; "
        "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; "
        "frame-ancestors 'none'"
    ),
    "Referrer-Policy": "no-referrer",  # an address may hold the token
    "X-Content-Type-Options": "nosniff",
}


class Server(View):
    """Serves an ASGI app in a thread, from its construction to `close`; `name` is for the log."""

    def __init__(self, app: ASGIApp, endpoint: Endpoint, name: str) -> None:
        self._listener, self._name = endpoint.listener, name
        self._server = uvicorn.Server(
            uvicorn.Config(
                app,
                loop="asyncio",
                http=_Connection,
                headers=ONE_REQUEST,
                backlog=MOST_CONNECTIONS,  # asyncio accepts as many at once
                ws="none",
                lifespan="off",
                log_config=None,
                access_log=False,
                server_header=False,
                limit_concurrency=MOST_READERS,
                timeout_graceful_shutdown=int(CLOSE_S),
            )
        )
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the server when all responses are complete, or after `CLOSE_S`."""
        self._server.should_exit = True
        self._thread.join(2 * CLOSE_S)

    def _run(self) -> None:
        logging.getLogger("uvicorn.error").setLevel(logging.ERROR)  # anyone can cause warnings
        try:
            asyncio.run(self._server.serve([self._listener]))
        except Exception as error:
            log.warning("%s has failed: %s: %s", self._name, type(error).__name__, error)
        finally:
            self._listener.close()


class Page(Server):
    """Serves a run's page; `close` waits until all browsers have the final state.

    Args:
        state: the state of the run.
        folder: the run folder; its earlier rounds are shown.
        endpoint: the address.
        controls: name -> action on a node, which returns a message about it. With controls, every
            browser needs a token.

    Raises:
        HierflError: if the run folder cannot be read, or a token cannot be written there.
    """

    def __init__(
        self, state: RunState, folder: Path, endpoint: Endpoint, controls: Controls | None = None
    ) -> None:
        self._controls = controls or {}
        goes_on = state.config.repeat is not None  # then all runs have one address
        home = folder.parent if goes_on else folder
        self._token = token_for(endpoint, home, always=bool(self._controls))
        self.url = endpoint.url(self._token)
        self._state = state
        state.resume(_history(folder))
        for line in history(home) if goes_on else ():
            state.add_line(CLOUD, line)
        self._now, self._drawn = dict[str, Any](), -REFRESH_S
        self._charts, self._charted, self._charts_due = "", list[Mapping[str, Any]](), 0.0
        super().__init__(self._app(endpoint), endpoint, "the live page")

    # -- in the page's thread --------------------------------------------------------------------

    def _draw(self) -> dict[str, Any]:
        """Return the values of now, which are computed once for all browsers."""
        if time.monotonic() - self._drawn > REFRESH_S / 2:
            self._now, self._drawn = content.now(self._state), time.monotonic()
        return self._now

    def _draw_charts(self, at_once: bool = False) -> str:
        """Return the message with the charts, which are drawn once for all browsers."""
        rounds, now = self._state.history, time.monotonic()
        if rounds is not self._charted and (at_once or now >= self._charts_due):
            self._charts = _message("charts", content.charts(rounds))
            self._charted, self._charts_due = rounds, now + CHART_S * len(rounds)
        return self._charts

    # -- what browsers ask for -------------------------------------------------------------------

    def _app(self, endpoint: Endpoint) -> Starlette:
        hosts = ["127.0.0.1", "localhost", "[", endpoint.host]  # "[": what it takes of "[::1]:80"
        guard = Middleware(
            TrustedHostMiddleware,  # no name of a stranger's that points to this machine
            allowed_hosts=hosts if endpoint.is_loopback else ["*"],
        )
        routes = [Route("/", self._document), Route("/events", self._events)]
        if self._controls:
            routes.append(Route("/control", self._control, methods=["POST"]))
        return Starlette(routes=routes, middleware=[guard])

    def _refused(self, request: Request) -> Response | None:
        given = request.query_params.get("token", "")
        if not self._token or hmac.compare_digest(given.encode(), self._token.encode()):
            return None
        return PlainTextResponse(
            "The token is missing or wrong: use the address that hierfl printed when it started.\n",
            status_code=403,
            headers=SECURITY,
        )

    async def _document(self, request: Request) -> Response:
        return self._refused(request) or HTMLResponse(_document(), headers=SECURITY)

    async def _events(self, request: Request) -> Response:
        """Send the state and its updates: with ?changes only what changes; ?charts adds charts."""
        return self._refused(request) or StreamingResponse(
            self._stream("changes" in request.query_params, "charts" in request.query_params),
            media_type="text/event-stream",
            headers=SECURITY,
        )

    async def _control(self, request: Request) -> Response:
        """Run an action on a node: ?do=ACTION&node=NAME."""
        if refused := self._refused(request):
            return refused
        action = self._controls.get(request.query_params.get("do", ""))
        node = request.query_params.get("node", "")
        if action is None:
            return PlainTextResponse("There is no such action.\n", status_code=404)
        try:
            done = await run_in_threadpool(action, node)
        except HierflError as error:
            return PlainTextResponse(f"{error.message}\n", status_code=409)
        self._state.add_line(node, f"{done} from the page")
        return PlainTextResponse(f"{node}: {done}\n")

    async def _stream(self, only_changes: bool, has_charts: bool) -> AsyncIterator[str]:
        """Yield the whole state, then the changes, until the run is over."""
        state, end, quiet, charts = self._state, 0, 0.0, ""
        shown: dict[str, Any] = {}
        changes: list[Change] | None = None
        while True:
            if changes is None:
                with state.lock:  # so that no line comes twice
                    end, lines = state.end, [*state.lines]
                whole = content.whole(state, lines, [*self._controls])
                shown = whole["now"]
                yield _message("whole", whole)
            is_over = ("end", None) in (changes or ())
            if has_charts and (drawn := self._draw_charts(is_over)) != charts:
                yield (charts := drawn)
            for change in changes or ():
                kind, data = content.message(change)
                if kind == "bye":
                    yield _message("now", content.now(state))
                yield _message(kind, data)
                if kind == "bye":
                    return
            if (now := self._draw()) != shown:
                before, shown, quiet = shown, now, 0.0
                if only_changes:
                    yield _message("change", content.difference(before, shown))
                else:
                    yield _message("now", shown)
            elif (quiet := quiet + REFRESH_S) > ALIVE_S:
                quiet = 0.0
                yield ": nothing new\n\n"
            await asyncio.sleep(REFRESH_S)
            changes = state.since(end)
            end += len(changes or ())


class _Connection(H11Protocol):
    """uvicorn's connection to a browser, with limits of number and time."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Close the connection if there are too many."""
        super().connection_made(transport)
        if len(self.connections) > MOST_CONNECTIONS:
            transport.abort()
        else:
            self.loop.call_later(REQUEST_S, self._expect_request)

    def _expect_request(self) -> None:
        """Close the connection if it has had no request."""
        if self.cycle is None:
            self.transport.abort()


def serve_page(
    state: RunState, folder: Path, endpoint: Endpoint, controls: Controls | None = None
) -> None:
    """Add the live page to the views of a run, and print its address; see `Page`."""
    page = Page(state, folder, endpoint, controls)
    state.add(page)
    print(f"page: {page.url}", flush=True)


@contextmanager
def between_runs(config: Config, endpoint: Endpoint, last: Path, awaited: str) -> Iterator[None]:
    """Show the last run while all nodes wait for the next one.

    Args:
        config: the configuration, with `repeat`.
        endpoint: the address, at which the next run is shown then.
        last: the folder of the last run.
        awaited: the next run, and when it begins.
    """
    state = RunState(config)
    state.pause(awaited)
    serve_page(state, last, endpoint.again())
    with closing(state):
        yield


def _history(folder: Path) -> list[Any]:
    """Return the rounds in a run folder; none if they cannot be read."""
    try:
        rows, damaged = read_metrics(folder / "metrics.jsonl")
    except HierflError as error:
        log.warning("%s", error)
        return []
    for line in damaged:
        log.warning("%s", line)
    return rows


def _document() -> str:
    text = files("hierfl.cloud.views.page").joinpath("page.html").read_text(encoding="utf-8")
    return text.replace("/* charts */", CHARTS)


def _message(kind: str, data: Any) -> str:
    return f"event: {kind}\ndata: {json.dumps(data, allow_nan=False, separators=(',', ':'))}\n\n"
