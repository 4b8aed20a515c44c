"""Turns torch's tensors into a `RawTensor` and back, without a copy where that is possible."""

import torch
from blake3 import blake3
from torch import Tensor

from p2pfl.learning.tensors.raw_tensor import RawTensor


def raw_of(tensor: Tensor) -> RawTensor:
    """Return a tensor's values. Two or more share its memory if that is the processor's, and in row-major order."""
    flat = tensor.detach().cpu().contiguous().view(-1)
    # With at most one value any stride counts as contiguous, but has no view as bytes. Such a tensor may also be a
    # placeholder that its module resizes later, which torch forbids once numpy has seen its memory.
    if flat.numel() <= 1:
        flat = flat.clone(memory_format=torch.contiguous_format)
    return RawTensor(str(tensor.dtype).removeprefix("torch."), tuple(tensor.shape), flat.view(torch.uint8).numpy())


def hash_of_tensor(tensor: Tensor) -> str:
    """Return the BLAKE3 of a tensor's bytes."""
    return blake3(raw_of(tensor).data.data).hexdigest()


def tensor_of(raw: RawTensor) -> Tensor:
    """Return a tensor that shares the memory of these values; a copy if they are read-only, since no tensor is."""
    dtype = getattr(torch, raw.dtype)
    if not raw.data.size:  # torch cannot view no bytes as another dtype
        return torch.empty(raw.shape, dtype=dtype, device="cpu")
    return torch.from_numpy(raw.data if raw.data.flags.writeable else raw.data.copy()).view(dtype).view(raw.shape)
