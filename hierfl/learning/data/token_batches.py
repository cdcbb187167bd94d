"""Reads the inputs, targets and masks of a batch for the prediction of the next token."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import torch

from hierfl.learning.data.loader_results import MaskedTokens, find_token_keys
from hierfl.learning.data.samples import Batch
from hierfl.learning.data.statistics import IGNORE_INDEX


class TokenBatch(NamedTuple):
    """What a language model receives, and what it should answer.

    Attributes:
        inputs: int64 [k, n].
        targets: the token that follows each input, or `IGNORE_INDEX`, int64 [k, n].
        mask: the loader's `attention_mask`, [k, n], or None.
    """

    inputs: torch.Tensor
    targets: torch.Tensor
    mask: torch.Tensor | None


def list_token_parts(batch: Batch) -> list[torch.Tensor]:
    """Return a batch's tokens, [k, n], followed by its other tensors of that shape."""
    if isinstance(batch, Mapping):
        batch = [batch[key] for key in find_token_keys([*batch])]
    parts = batch if isinstance(batch, tuple | list) else [batch]
    if not parts or not isinstance(parts[0], torch.Tensor) or parts[0].ndim < 2:
        return []
    return [part for part in parts if getattr(part, "shape", None) == parts[0].shape]


def read_token_batch(batch: Batch, takes_last_token: bool = True) -> TokenBatch:
    """Align a batch's tokens with their targets.

    Targets that equal the tokens, as Hugging Face's `labels` do, are shifted by one position.
    Other targets are used as they are. Negative targets, and targets where a mask is 0, are
    ignored.

    Args:
        batch: tokens [k, n], alone or with targets and a mask of the same shape, in any order.
        takes_last_token: whether the model takes all n tokens; if not, the last target is dropped.
    """
    tokens, *others = list_token_parts(batch)
    tokens = tokens.long()
    targets = tokens
    masks = []
    for part in others:
        if _is_mask(part, tokens):
            masks.append(part.bool())
        elif not part.is_floating_point():
            targets = part.long().masked_fill(part < 0, IGNORE_INDEX)
    for mask in masks:
        targets = targets.masked_fill(~mask, IGNORE_INDEX)
    if not others or _repeats(targets, tokens):
        targets = targets[:, 1:]
    elif not takes_last_token:
        targets = targets[:, :-1]
    length = targets.shape[1]
    # A mask without this name may hide a prompt from the loss, which the model must still see.
    named = batch._asdict() if isinstance(batch, MaskedTokens) else batch
    attended = named.get("attention_mask") if isinstance(named, Mapping) else None
    return TokenBatch(
        tokens[:, :length], targets, None if attended is None else attended[:, :length]
    )


def _is_mask(part: torch.Tensor, tokens: torch.Tensor) -> bool:
    if part.dtype == torch.bool:
        return True
    if not ((part == 0) | (part == 1)).all():
        return False
    # With a vocabulary of two tokens, the targets are 0 and 1 too.
    return not (_repeats(part, tokens) or _repeats(part[:, :-1], tokens[:, 1:]))


def _repeats(targets: torch.Tensor, tokens: torch.Tensor) -> bool:
    return bool(((targets == tokens) | (targets == IGNORE_INDEX)).all())
