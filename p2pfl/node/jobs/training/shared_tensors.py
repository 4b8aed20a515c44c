"""Shared memory in which a model passes between two processes: a peer, and the user's training script.

A socket would copy the model into the kernel and out again, in small pieces, and into new memory each time. Here the
sender copies it once, and the receiver copies it to where it belongs. The memory has no name: only a process that gets
its descriptor over the socket can map it, and it is freed when both have ended.
"""

import mmap
import os
import tempfile
from collections.abc import Mapping
from typing import Any

import numpy as np

from p2pfl.learning.raw_tensor import RawTensor

_ALIGNMENT = 64
"""In bytes. Each tensor starts at a multiple of it."""

Layout = dict[str, dict[str, Any]]
"""For each tensor's name its `dtype` and `shape`, and the `start` and `end` of its bytes in the memory."""


def layout_of(tensors: Mapping[str, RawTensor]) -> tuple[Layout, int]:
    """Return where these tensors go, and how many bytes they need."""
    layout = {}
    size = 0
    for name, tensor in tensors.items():
        layout[name] = {"dtype": tensor.dtype, "shape": tensor.shape, "start": size, "end": size + tensor.data.size}
        padding = -tensor.data.size % _ALIGNMENT
        size += tensor.data.size + padding
    return layout, size


def new_memory(size: int) -> int:
    """Return the descriptor of new memory of so many bytes. The caller closes it."""
    if hasattr(os, "memfd_create"):  # Unlike /dev/shm, this has no small limit in containers.
        descriptor = os.memfd_create("p2pfl-model")
    else:
        with tempfile.TemporaryFile() as file:
            descriptor = os.dup(file.fileno())
    os.ftruncate(descriptor, size)
    return descriptor


class SharedTensors:
    """One process's view of the memory. It has none until `map` is called."""

    def __init__(self) -> None:
        self._memory = np.empty(0, np.uint8)

    def suits(self, size: int) -> bool:
        """Return whether the memory can be reused for `size` bytes: they fit, and fill at least half of it."""
        return size == 0 or size <= self._memory.size <= 2 * size

    def map(self, descriptor: int) -> None:
        """Use this memory from now on."""
        self._memory = np.frombuffer(mmap.mmap(descriptor, 0), np.uint8)

    def write(self, tensors: Mapping[str, RawTensor], layout: Layout) -> None:
        """Copy tensors to their places."""
        for name, place in layout.items():
            self._memory[place["start"] : place["end"]] = tensors[name].data

    def read(self, layout: Layout) -> dict[str, RawTensor]:
        """Return the tensors at these places, without a copy."""
        return {
            name: RawTensor(place["dtype"], tuple(place["shape"]), self._memory[place["start"] : place["end"]])
            for name, place in layout.items()
        }
