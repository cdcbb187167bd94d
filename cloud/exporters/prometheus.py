"""Serves a run's metrics to Prometheus."""

from __future__ import annotations

import errno
from collections.abc import Iterator

from prometheus_client import CollectorRegistry, make_asgi_app
from prometheus_client.metrics_core import Metric

from hierfl.cloud.exporters.metric_definitions import collect_exported_metrics
from hierfl.cloud.views.page.endpoint import bind_endpoint
from hierfl.cloud.views.page.server import BackgroundHttpServer
from hierfl.cloud.views.state import RunState
from hierfl.errors import ConfigError, RunFailed


class PrometheusExporter(BackgroundHttpServer):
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
        self._state = state
        registry = CollectorRegistry()
        registry.register(self)
        try:
            endpoint = bind_endpoint(address)
        except OSError as error:
            reason = f"cannot listen at {address}: {error.strerror}"
            if error.errno == errno.EADDRINUSE:
                raise RunFailed(f"metrics.prometheus: {reason}", "Give another port.") from None
            raise ConfigError("metrics.prometheus", reason) from None
        self.port = endpoint.port
        super().__init__(make_asgi_app(registry), endpoint, "metrics.prometheus")

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics when Prometheus scrapes them."""
        for exported in collect_exported_metrics(self._state):
            metric = Metric(
                exported.name, exported.description, "counter" if exported.is_counter else "gauge"
            )
            sample_name = exported.name
            if exported.is_counter:
                sample_name += "_total"  # Prometheus expects this suffix on a counter's samples
            for labels, value in exported.iter_samples(self._state.config.name):
                metric.add_sample(sample_name, labels, value)
            yield metric
