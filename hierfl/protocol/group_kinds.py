"""The kinds of groups that `data.validation` holds out, which devices report with their metrics."""

from __future__ import annotations

from typing import Literal

GroupKind = Literal["samples", "groups", "series", "recordings", "blocks", "latest"]
