"""Turns tensors into payloads and back on their own device; only bits and scales reach the host.

The formats are defined by `hierfl.numerics.signs` and `hierfl.codecs.tensor_signs`. The coroutines
are for `joint_copies.run_together`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from functools import cache, lru_cache, reduce
from itertools import islice
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from hierfl.codecs.tensor_signs import TensorSignsCodec
from hierfl.learning.runtime.compute_device import pack_signs_on_gpu
from hierfl.learning.runtime.joint_copies import HOST, copy_to_host, request_copies
from hierfl.numerics import signs
from hierfl.numerics.buffers import Vector, iter_blocks

MAX_GRADIENT = 1e15
"""Larger values count as not finite, since the sums of a vote could overflow."""

CHECKSUM_BLOCK_VALUES = 1 << 17
"""Values whose bits are summed together; all nodes of a vote must have the same number."""

CPU_BLOCK_VALUES = 1 << 18
ACCELERATOR_BLOCK_VALUES = 1 << 24
"""Values that are processed at a time: a CPU has a small cache, and a GPU a cost for each call."""

get_codec = lru_cache(maxsize=4096)(TensorSignsCodec)


class LoadedPayload(NamedTuple):
    """A payload on the device of its tensor.

    Attributes:
        tensors: the packed signs; then a matrix's scales of rows and of columns, or any mask.
        scale: the single scale of a tensor that is no matrix; None for a matrix.
    """

    tensors: list[Tensor]
    scale: float | None


def view_as_real(tensor: Tensor) -> Tensor:
    """Return a tensor without its graph; complex numbers become a last axis of length 2."""
    tensor = tensor.detach()
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def make_float32_zeros(like: Tensor) -> Tensor:
    """Return dense zeros of a tensor's shape on its device, which any later step may change."""
    with torch.inference_mode(False):
        return torch.zeros(like.shape, dtype=torch.float32, device=like.device)


def are_finite(gradients: Iterable[Tensor]) -> bool:
    """Return whether no value of some dense or sparse tensors is NaN or beyond `MAX_GRADIENT`."""
    extremes: dict[torch.device, list[Tensor]] = {}
    for gradient in gradients:
        values = view_as_real(gradient.coalesce().values() if gradient.is_sparse else gradient)
        if values.numel():
            extremes.setdefault(values.device, []).extend(torch.aminmax(values))
    # Reading a result waits for its device, so there is only one for each.
    return all(float(torch.stack(ends).abs().max()) <= MAX_GRADIENT for ends in extremes.values())


def compute_checksum(tensors: Iterable[Tensor]) -> int:
    """Return 64 bits that are equal for equal weights on any hardware, and seldom otherwise."""
    digest = hashlib.blake2b(digest_size=8)
    for sums in copy_to_host([*map(_sum_bit_patterns, tensors)]):
        digest.update(repr(sums.tolist()).encode())
    return int.from_bytes(digest.digest(), "little")


def pack_signs(values: Tensor, thresholds: Tensor | None = None) -> Tensor:
    """Return `signs.pack` of a contiguous float32 tensor, on the device of both arguments."""
    if values.is_cpu:
        limits = signs.ZERO_IS_POSITIVE_THRESHOLDS if thresholds is None else thresholds.numpy()
        return torch.from_numpy(signs.pack(values.numpy().reshape(-1), limits))
    if thresholds is None:
        thresholds = values.new_zeros(1)
    return pack_signs_on_gpu(values.view(-1), thresholds)


async def load_signs(payload: bytes, target: Tensor) -> Tensor:
    """Return a tensor's packed signs on its device; raise PayloadError if they do not fit."""
    bits = signs.check_packed_bits(payload, target.numel())
    (loaded,) = await request_copies([torch.from_numpy(bits.copy())], target.device)
    return loaded


def add_signs(target: Tensor, bits: Tensor, factor: float) -> None:
    """Add `factor` times the result of `load_signs` to a real tensor."""
    if target.numel() <= _get_block_values(target) and target.is_contiguous():
        target.add_(_unpack_signs(bits, target), alpha=factor)
        return
    flat = target.contiguous().view(-1)
    for block in iter_blocks(flat.numel(), _get_block_values(target)):
        part = flat[block]
        span = slice(block.start // 8, signs.count_packed_bytes(block.stop))
        part.add_(_unpack_signs(bits[span], part), alpha=factor)
    if not target.is_contiguous():
        target.copy_(flat.view(target.shape))


def summarize_values(codec: TensorSignsCodec, values: Tensor) -> list[Tensor]:
    """Return what `make_payload` needs of a contiguous float32 tensor, on that tensor's device."""
    if codec.is_matrix:
        blocks = _split_rows(codec, values.view(codec.rows, codec.columns))
        by_row, by_column = zip(*map(_sum_magnitudes, blocks), strict=True)
        return [torch.cat([*by_row, reduce(torch.add, by_column)]), pack_signs(values)]
    magnitudes = values.abs()
    summary = [magnitudes.sum(), pack_signs(values)]
    # Asking a GPU whether there are zeros would wait for it.
    if not (values.is_cpu and values.numpy().all()):
        summary.append(pack_signs(magnitudes.neg_()))
    return summary


def make_payload(codec: TensorSignsCodec, summary: Sequence[Tensor]) -> bytes:
    """Return the payload of `codec.encode_residual`, given `summarize_values` on the host."""
    sums, bits, *masks = (tensor.numpy() for tensor in summary)
    mask = b""
    if masks:
        count = int(np.count_nonzero(np.unpackbits(masks[0])))
        if 0 < count < codec.rows:
            mask = masks[0].tobytes()
            sums = sums * np.float32(codec.rows / count)
    return codec.encode_scales(sums) + bits.tobytes() + mask


async def encode_residual(codec: TensorSignsCodec, residual: Tensor) -> bytes:
    """Do `codec.encode_residual` with masks, for contiguous float32 without negative zeros."""
    summary = summarize_values(codec, residual)
    payload = make_payload(codec, await request_copies(summary, HOST))
    del summary  # the payload has its bits
    scales = codec.decode_scales(payload)
    if isinstance(scales, float):
        if codec.has_mask(payload):
            residual.sub_(residual.sign(), alpha=scales)
        else:
            residual.sub_(residual.new_full((), scales).copysign(residual))
        return payload
    row_scales, column_scales = await request_copies(_wrap_scales(scales), residual.device)
    blocks = _split_rows(codec, residual.view(codec.rows, codec.columns))
    for block, block_scales in zip(blocks, _split_rows(codec, row_scales), strict=True):
        block.addcmul_(column_scales.copysign(block), block_scales, value=-1)
    return payload


async def load_payloads(
    codec: TensorSignsCodec, payloads: Sequence[bytes], device: torch.device
) -> list[LoadedPayload]:
    """Return the payloads of one tensor on a device; raise PayloadError if one is malformed."""
    loaded = []
    for payload in payloads:
        scales, bits = codec.split(payload)
        tensors = [torch.from_numpy(bits.copy())]
        if isinstance(scales, float):
            if (mask := codec.get_mask(payload)) is not None:
                tensors.append(torch.from_numpy(mask.copy()))
            loaded.append(LoadedPayload(tensors, scales))
        else:
            loaded.append(LoadedPayload(tensors + _wrap_scales(scales), None))
    copies = iter(
        await request_copies(
            [part for loaded_payload in loaded for part in loaded_payload.tensors], device
        )
    )
    for loaded_payload in loaded:
        loaded_payload.tensors[:] = islice(copies, len(loaded_payload.tensors))
    return loaded


def decode_into(codec: TensorSignsCodec, payload: LoadedPayload, target: Tensor) -> None:
    """Overwrite a real tensor with a payload's values."""
    bits, *others = payload.tensors
    is_direct = target.dtype == torch.float32 and target.is_contiguous()
    values = target if is_direct else target.new_empty(target.shape, dtype=torch.float32)
    values.copy_(_unpack_signs(bits, values))
    if payload.scale is None:
        row_scales, column_scales = others
        values.view(codec.rows, codec.columns).mul_(column_scales).mul_(row_scales)
    else:
        values.mul_(payload.scale)
        for mask in others:
            values.masked_fill_(_unpack_signs(mask, values) > 0, 0)
    if not is_direct:
        # A scale can be larger than all values that it stands for, and so overflow in float16.
        target.copy_(values).nan_to_num_()


def _sum_bit_patterns(tensor: Tensor) -> Tensor:
    # Unlike sums of floats, the sums of their bit patterns do not depend on the order.
    blocks = view_as_real(tensor).reshape(-1).split(CHECKSUM_BLOCK_VALUES)  # type: ignore[no-untyped-call]
    return torch.stack([block.float().view(torch.int32).sum() for block in blocks])


def _split_rows(codec: TensorSignsCodec, matrix: Tensor) -> Sequence[Tensor]:
    """Return the blocks of a matrix with the codec's rows; a small one is its only block."""
    rows, _ = next(codec.iter_row_blocks(_get_block_values(matrix)))
    if rows.stop == codec.rows:
        return [matrix]
    return torch.split(matrix, rows.stop)


def _sum_magnitudes(matrix: Tensor) -> tuple[Tensor, Tensor]:
    magnitudes = matrix.abs()
    return magnitudes.sum(1), magnitudes.sum(0)


def _wrap_scales(scales: tuple[Vector, Vector]) -> list[Tensor]:
    """Return the scales of a matrix's rows, [rows, 1], and the scales of its columns, [columns]."""
    return [torch.from_numpy(scales[0][:, None]), torch.from_numpy(scales[1])]


def _get_block_values(tensor: Tensor) -> int:
    return CPU_BLOCK_VALUES if tensor.is_cpu else ACCELERATOR_BLOCK_VALUES


def _unpack_signs(bits: Tensor, reference: Tensor) -> Tensor:
    """Return signs as int8, with the shape of `reference`."""
    words = _get_signs_by_byte(bits.device).index_select(0, bits.int())
    values = words.view(torch.int8)
    if reference.numel() % 8:  # the last byte has spare bits
        values = values[: reference.numel()]
    return values.view(reference.shape)


@cache
def _get_signs_by_byte(device: torch.device) -> Tensor:
    """Return the eight signs of each byte as one word, which is faster to look up than a row."""
    table = signs.unpack(np.arange(256, dtype=np.uint8), 256 * 8)
    return torch.from_numpy(table.astype(np.int8).view(np.int64)).to(device)
