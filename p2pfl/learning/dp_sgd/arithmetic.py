"""What DP-SGD's sums may assume of a device, and how they use it without waiting for it."""

from array import array
from collections.abc import Sequence
from functools import cache

import torch
from torch import Tensor

from p2pfl.learning.tensors.copies import send

_DEVICE_PIECE = 1 << 25
"""Enough values to keep a GPU busy, whose temporary copies take little of its memory. A guess."""


@cache
def has_exact_products(device: torch.device) -> bool:
    """Return whether a device has float64, and multiplies matrices of integers in it exactly, up to 2^53.

    Apple's GPUs lack that type, and cuBLAS may be told to emulate it with fewer bits.
    """
    generator = torch.Generator().manual_seed(0)
    left, right = (torch.randint(2**22, 2**23, (2, 128, 128), generator=generator, device="cpu") for _ in range(2))
    try:
        floats = left.to(device, torch.float64), right.to(device, torch.float64)
        products = (floats[0] @ floats[1]).long().cpu(), (floats[0][0] @ floats[1][0]).long().cpu()
    except TypeError, RuntimeError:
        return False
    exact = left @ right
    return products[0].equal(exact) and products[1].equal(exact[0])


def piece_size(device: torch.device, on_cpu: int) -> int:
    """Return how many values to process at a time. Only a CPU gains from pieces that stay in its cache."""
    return on_cpu if device.type == "cpu" else _DEVICE_PIECE


def indices_on(device: torch.device, indices: Sequence[int]) -> Tensor:
    """Return int64 [len(indices)], for at least one."""
    return send(torch.frombuffer(array("q", indices), dtype=torch.int64), device)  # `torch.tensor` is slow for lists.


def dropped(is_finite: Tensor) -> Tensor | None:
    """Return which rows `zeroed` must overwrite; None on a CPU if there is none, since asking costs no wait there."""
    return None if is_finite.is_cpu and is_finite.all() else ~is_finite


def zeroed(values: Tensor, is_dropped: Tensor | None) -> Tensor:
    """Overwrite some rows of [n, ...] with zeros, and return all. A factor of 0 would leave nan and infinity."""
    return values if is_dropped is None else values.masked_fill_(is_dropped.view(-1, *[1] * (values.ndim - 1)), 0)
