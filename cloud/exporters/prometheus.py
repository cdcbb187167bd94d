"""Serves a run's metrics to Prometheus."""

from __future__ import annotations

import errno
from collections.abc import Iterator

from prometheus_client import CollectorRegistry, make_asgi_app
from prometheus_client.metrics_core import Metric

from hierfl.cloud.exporters.figures import figures
from hierfl.cloud.views.page.endpoint import bind
from hierfl.cloud.views.page.server import Server
from hierfl.cloud.views.state import RunState
from hierfl.errors import ConfigError, RunFailed


class Prometheus(Server):
    """Serves the metrics at an address until `close`.

    Args:
        state: the state of the run.
        address: host:port.

    Attributes:
        port: the port on which it listens.

    Raises:
        ConfigError: if the address is not one of this machine.
        RunFailed: if another program uses the port.
    """

    def __init__(self, state: RunState, address: str) -> None:
        self._state, registry = state, CollectorRegistry()
        registry.register(self)
        try:
            endpoint = bind(address)
        except OSError as error:
            reason = f"cannot listen at {address}: {error.strerror}"
            if error.errno == errno.EADDRINUSE:
                raise RunFailed(f"metrics.prometheus: {reason}", "Give another port.") from None
            raise ConfigError("metrics.prometheus", reason) from None
        self.port = endpoint.port
        super().__init__(make_asgi_app(registry), endpoint, "metrics.prometheus")

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics when Prometheus scrapes them."""
        for figure in figures(self._state):
            metric = Metric(figure.name, figure.words, "counter" if figure.counts else "gauge")
            for labels, value in figure.samples(self._state.config.name):
                metric.add_sample(figure.name + "_total" * figure.counts, labels, value)
            yield metric
