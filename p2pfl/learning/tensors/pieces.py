"""Reads a large tensor piece by piece. torch's conversions and reductions would first copy all of it."""

from collections.abc import Iterator

import torch
from torch import Tensor

_PIECE = 1 << 18
"""In values. A guess: converted to 64 bits, they still fit into a core's cache."""
_DEVICE_PIECE = 1 << 22
"""On a GPU each piece costs a launch."""


def pieces(tensor: Tensor) -> Iterator[Tensor]:
    """Yield a tensor's values as flat pieces, in row-major order."""
    tensor = tensor.detach()
    size = _PIECE if tensor.is_cpu else _DEVICE_PIECE
    if tensor.is_contiguous() or tensor.numel() <= size:
        yield from tensor.reshape(-1).split(size)
        return
    for rows in tensor.split(max(1, size // tensor[0].numel())):
        yield rows.reshape(-1)


def checksum(tensor: Tensor) -> int:
    """Return the sum of the bits of a tensor's values. A cast from half precision to float32 leaves it as it is."""
    total = torch.zeros((), dtype=torch.int64, device=tensor.device)
    for piece in map(widened, pieces(tensor)):
        words = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[piece.element_size()]
        total += piece.view(words).sum(dtype=torch.int64)
    return int(total)


def is_finite(tensor: Tensor) -> bool:
    """Return whether a tensor has neither nan nor inf."""
    return all(bool(widened(piece).isfinite().all()) for piece in pieces(tensor))


def widened(tensor: Tensor) -> Tensor:
    """Return floats of less than 32 bits as float32, and any other tensor as it is."""
    return tensor.float() if tensor.is_floating_point() and tensor.element_size() < 4 else tensor
