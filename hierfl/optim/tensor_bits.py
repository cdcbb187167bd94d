"""Turns tensors into payloads and back on their own device; only bits and scales reach the host.

The formats are those of `hierfl.numerics.signs` and `hierfl.codecs.tensor_signs`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from functools import cache, lru_cache, reduce

import numpy as np
import torch
from torch import Tensor

from hierfl.codecs.tensor_signs import TensorSignsCodec
from hierfl.learning.runtime.compute_device import as_gpu_vector
from hierfl.numerics import signs
from hierfl.numerics.buffers import PackedBits, Vector, iter_blocks

MAX_GRADIENT = 1e15
"""Larger values count as not finite, since the sums of a vote could overflow."""

CHECKSUM_BLOCK_VALUES = 1 << 17
"""Values whose bits are summed together; all nodes of a vote must have the same number."""

CPU_BLOCK_VALUES = 1 << 18
ACCELERATOR_BLOCK_VALUES = 1 << 24
"""Values that are processed at a time: a CPU has a small cache, and a GPU a cost for each call."""

get_codec = lru_cache(maxsize=4096)(TensorSignsCodec)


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
    for tensor in tensors:
        # Unlike those of floats, the sums of their bit patterns do not depend on the order.
        blocks = view_as_real(tensor).reshape(-1).split(CHECKSUM_BLOCK_VALUES)  # type: ignore[no-untyped-call]
        sums = [block.float().view(torch.int32).sum() for block in blocks]
        digest.update(repr(torch.stack(sums).tolist()).encode())
    return int.from_bytes(digest.digest(), "little")


def pack_signs(
    values: Tensor, thresholds: Vector = signs.ZERO_IS_POSITIVE_THRESHOLDS
) -> PackedBits:
    """Return `signs.pack` of a contiguous float32 tensor."""
    if not values.is_cpu:
        return signs.pack(as_gpu_vector(values.view(-1)), thresholds)
    array = values.numpy().reshape(-1)  # the same memory; NumPy has a faster way to pack bits
    if thresholds is signs.ZERO_IS_POSITIVE_THRESHOLDS:
        return np.packbits(array < 0, bitorder="little")
    return signs.pack(array, thresholds)


def add_signs(target: Tensor, payload: bytes, factor: float) -> None:
    """Add `factor` times packed signs to a real tensor; raise PayloadError if they do not fit."""
    bits = signs.check_packed_bits(payload, target.numel())
    flat = target.contiguous().view(-1)
    for block in iter_blocks(flat.numel(), _get_block_values(target)):
        part = flat[block]
        span = slice(block.start // 8, signs.count_packed_bytes(block.stop))
        part.add_(_unpack_signs(bits[span], part), alpha=factor)
    if not target.is_contiguous():
        target.copy_(flat.view(target.shape))


def encode_values(codec: TensorSignsCodec, values: Tensor, *, masks_zeros: bool = False) -> bytes:
    """Return the payload of `codec.encode_residual` for a contiguous float32 tensor."""
    mask = b""
    if codec.is_matrix:
        matrix = values.view(codec.rows, codec.columns)
        spans = [rows for rows, _ in codec.iter_row_blocks(_get_block_values(values))]
        by_row, by_column = zip(*(_sum_magnitudes(matrix[rows]) for rows in spans), strict=True)
        sums = torch.cat([*by_row, reduce(torch.add, by_column)])
    else:
        magnitudes = values.abs()
        sums = magnitudes.sum()
        count = int(values.count_nonzero()) if masks_zeros else 0
        if 0 < count < codec.rows:
            mask = pack_signs(magnitudes.neg_()).tobytes()
            sums *= codec.rows / count
    return codec.encode_scales(sums.numpy(force=True)) + pack_signs(values).tobytes() + mask


def encode_residual(
    codec: TensorSignsCodec, residual: Tensor, *, masks_zeros: bool = False
) -> bytes:
    """Do `codec.encode_residual` for a contiguous float32 tensor without negative zeros."""
    payload = encode_values(codec, residual, masks_zeros=masks_zeros)
    scales = codec.decode_scales(payload)
    if isinstance(scales, float):
        if codec.has_mask(payload):
            residual.sub_(residual.sign(), alpha=scales)
        else:
            residual.sub_(residual.new_full((), scales).copysign(residual))
        return payload
    matrix = residual.view(codec.rows, codec.columns)
    column_scales = _move_array(scales[1], residual)
    for rows, _ in codec.iter_row_blocks(_get_block_values(residual)):
        block = matrix[rows]
        row_scales = _move_array(scales[0][rows, None], residual)
        block.addcmul_(column_scales.copysign(block), row_scales, value=-1)
    return payload


def decode_into(codec: TensorSignsCodec, payload: bytes, target: Tensor) -> None:
    """Overwrite a real tensor with a payload's values; raise PayloadError if it is malformed."""
    scales, bits = codec.split(payload)
    is_direct = target.dtype == torch.float32 and target.is_contiguous()
    values = target if is_direct else target.new_empty(target.shape, dtype=torch.float32)
    values.copy_(_unpack_signs(bits, values))
    if isinstance(scales, float):
        values.mul_(scales)
    else:
        matrix = values.view(codec.rows, codec.columns)
        matrix.mul_(_move_array(scales[1], target)).mul_(_move_array(scales[0][:, None], target))
    if (mask := codec.get_mask(payload)) is not None:
        values.masked_fill_(_unpack_signs(mask, values) > 0, 0)
    if not is_direct:
        # A scale can be larger than all values that it stands for, and so overflow in float16.
        target.copy_(values).nan_to_num_()


def _sum_magnitudes(matrix: Tensor) -> tuple[Tensor, Tensor]:
    magnitudes = matrix.abs()
    return magnitudes.sum(1), magnitudes.sum(0)


def _move_array(array: np.ndarray, reference: Tensor) -> Tensor:
    tensor = torch.from_numpy(array)
    return tensor if reference.is_cpu else tensor.to(reference.device)


def _get_block_values(tensor: Tensor) -> int:
    return CPU_BLOCK_VALUES if tensor.is_cpu else ACCELERATOR_BLOCK_VALUES


def _unpack_signs(bits: PackedBits, reference: Tensor) -> Tensor:
    """Return signs as int8, with the shape and the device of `reference`."""
    positions = _move_array(bits.copy(), reference).int()
    words = _get_signs_by_byte(reference.device).index_select(0, positions)
    return words.view(torch.int8)[: reference.numel()].view(reference.shape)


@cache
def _get_signs_by_byte(device: torch.device) -> Tensor:
    """Return the eight signs of each byte as one word, which is faster to look up than a row."""
    table = signs.unpack(np.arange(256, dtype=np.uint8), 256 * 8)
    return torch.from_numpy(table.astype(np.int8).view(np.int64)).to(device)
