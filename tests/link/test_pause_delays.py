"""The pauses of a waiting child between two calls."""

from types import SimpleNamespace

from hierfl.link import run_waiter
from hierfl.link.connector import ParentConnector


def test_a_child_behind_a_tunnel_calls_again_before_the_run_is_due(monkeypatch):
    now = 0.0
    monkeypatch.setattr(run_waiter, "time", SimpleNamespace(monotonic=lambda: now))
    connector = ParentConnector("127.0.0.1:1", "pi", credentials=object(), idle_heartbeat=540)
    policy = run_waiter._EndlessRetryPolicy(connector)
    policy.due_at = 86400
    while now < policy.due_at - 60:
        now += policy.compute_delay("Socket closed")
    assert now < policy.due_at
