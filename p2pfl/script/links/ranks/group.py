"""Collective operations on bytes, in a gloo group of our own.

The script's group would not do: NCCL moves only tensors on GPUs, and its timeout is minutes, whereas ranks may wait
for other members for hours.
"""

import json
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch._C._distributed_c10d import Store

Bytes = NDArray[np.uint8]


class Group:
    """All ranks of the script. They make it together, and call its methods in the same order.

    A method raises `RuntimeError` if another rank has closed the group or ended, or after `timeout`.
    """

    def __init__(self, store: Store, rank: int, size: int, timeout: timedelta) -> None:
        self.rank = rank
        self.size = size
        # Not by `new_group`: torch would keep the connections open, and the script's own groups would get other names.
        self._gloo: Any = dist.ProcessGroupGloo(store, rank, size, timeout)

    def broadcast(self, content: Bytes) -> None:
        """Overwrite `content` with that of rank 0, which has the same size."""
        if content.size:
            self._gloo.broadcast(torch.from_numpy(content), 0).wait()

    def broadcast_json(self, value: Any) -> Any:
        """Return rank 0's value, which JSON can hold."""
        text = json.dumps(value).encode()
        size = np.array([len(text)], np.int64)
        self.broadcast(size.view(np.uint8))
        content = bytearray(text) if self.rank == 0 else bytearray(size.item())
        self.broadcast(np.frombuffer(content, np.uint8))
        return json.loads(content)

    def all_gather(self, content: bytes) -> list[bytes]:
        """Return the content of each rank. All have the same size."""
        parts = [torch.empty(len(content), dtype=torch.uint8, device="cpu") for _ in range(self.size)]
        self._gloo.allgather([parts], [torch.frombuffer(bytearray(content), dtype=torch.uint8)]).wait()
        return [part.numpy().tobytes() for part in parts]

    def send(self, content: Bytes, rank: int) -> None:
        """Send bytes to one rank, which calls `receive`."""
        self._gloo.send([torch.from_numpy(content)], rank, 0).wait()

    def receive(self, size: int, rank: int) -> Bytes:
        """Return the bytes that this rank sends."""
        content = np.empty(size, np.uint8)
        self._gloo.recv([torch.from_numpy(content)], rank, 0).wait()
        return content

    def close(self) -> None:
        """End the connections. That wakes the ranks that wait for this one."""
        self._gloo = None
