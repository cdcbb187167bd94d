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
