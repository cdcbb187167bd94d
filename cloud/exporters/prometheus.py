"""Serves a run's metrics to Prometheus."""

from __future__ import annotations

import errno
import socket
import threading
from collections.abc import Iterator
from socketserver import ThreadingMixIn
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import CollectorRegistry, make_wsgi_app
from prometheus_client.metrics_core import Metric

from hierfl.cloud.exporters.figures import figures
from hierfl.cloud.views.base import View
from hierfl.cloud.views.state import RunState
from hierfl.config.addresses import split
from hierfl.errors import ConfigError, RunFailed

MOST_THREADS = 100
"""The number of threads of this process above which new connections are closed."""

REQUEST_S = 10.0
"""Seconds without data after which a connection is closed."""


class Prometheus(View):
    """Serves the metrics at an address until `close`.

    Args:
        state: the state of the run.
        address: host:port.

    Raises:
        ConfigError: if the address is not one of this machine.
        RunFailed: if another program uses the port.
    """

    def __init__(self, state: RunState, address: str) -> None:
        self._state, registry = state, CollectorRegistry()
        registry.register(self)
        host, port = split(address)
        try:
            self._server = _Server(host, port)
        except OSError as error:
            reason = f"cannot listen at {address}: {error.strerror}"
            if error.errno == errno.EADDRINUSE:
                raise RunFailed(f"metrics.prometheus: {reason}", "Give another port.") from None
            raise ConfigError("metrics.prometheus", reason) from None
        self._server.set_app(make_wsgi_app(registry))
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)
        self._thread.start()

    @property
    def port(self) -> int:
        """The port on which it listens."""
        return int(self._server.server_port)

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics when Prometheus scrapes them."""
        for figure in figures(self._state):
            metric = Metric(figure.name, figure.words, "counter" if figure.counts else "gauge")
            for labels, value in figure.samples(self._state.config.name):
                metric.add_sample(figure.name + "_total" * figure.counts, labels, value)
            yield metric

    def close(self) -> None:
        """Stop serving."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


class _Handler(WSGIRequestHandler):
    timeout = REQUEST_S

    def log_message(self, format: str, *args: object) -> None:
        """Do not log requests."""


class _Server(ThreadingMixIn, WSGIServer):
    """Has a thread for each connection. Anyone who reaches the address can open connections."""

    daemon_threads = True

    def __init__(self, host: str, port: int) -> None:
        self.address_family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        super().__init__((host, port), _Handler)

    def verify_request(self, request: object, client_address: object) -> bool:
        return threading.active_count() < MOST_THREADS

    def handle_error(self, request: object, client_address: object) -> None:
        """Do not report peers that disconnect or send nothing."""
