"""Requests the live page and its stream of events, as a browser does."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from typing import Any

LIMIT_S = 20


def get(url: str, **headers: str) -> tuple[int, str]:
    request = urllib.request.Request(url, headers=headers)
    try:
        with urllib.request.urlopen(request, timeout=LIMIT_S) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def patched(old: Any, news: Any) -> Any:
    """What page.js does with a difference."""
    if isinstance(news, list):
        return news[0]
    if isinstance(old, dict):
        return old | {key: patched(old[key], value) for key, value in news.items()}
    (length,) = news.get("length", [len(old)])
    items = (old + [None] * length)[:length]
    return [patched(item, news[str(i)]) if str(i) in news else item for i, item in enumerate(items)]


def read_last_state(whole: Any, stream: Iterator[tuple[str, Any]]) -> Any:
    """Apply the remaining changes of a stream, which must end with a goodbye."""
    *changes, last = stream
    assert last == ("bye", None)
    for _, change in changes:
        whole = patched(whole, change)
    return whole


def events(url: str) -> Iterator[tuple[str, Any]]:
    """What a browser is sent."""
    with urllib.request.urlopen(url, timeout=LIMIT_S) as answer:
        kind = ""
        for line in answer:
            word, _, data = line.decode().rstrip("\n").partition(": ")
            if word == "event":
                kind = data
            elif word == "data":
                yield kind, json.loads(data)
