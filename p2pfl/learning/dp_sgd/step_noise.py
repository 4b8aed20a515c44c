"""Draws a step's noise on the CPU's cores while the device computes the gradients. The noise depends on no example.

Invariant: no noise serves twice. Each piece has a secret stream of its own, which only moves forward and is never
stored. A step's noise is reachable only within that step, so it is lost if the step fails or the process ends.
"""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import torch
from torch import Tensor

from p2pfl.crypto.masking.gaussian import Gaussian
from p2pfl.learning.cpu_limit import usable_cores
from p2pfl.learning.tensors.copies import MAX_PINNED, has_streams

PIECE = 1 << 18
"""The values of one stream. They take about 10 ms, and a thread would save no time for fewer."""
_MAX_THREADS = 16
"""A guess at how many gain beside Python's interpreter lock."""


def streams_for(size: int, new_stream: Callable[[], Gaussian]) -> list[Gaussian]:
    """Return a new stream for each piece of so many values."""
    return [new_stream() for _ in range(0, size, PIECE)]


@contextmanager
def drawing(streams: Sequence[Gaussian], size: int, device: torch.device) -> Iterator[Callable[[], Tensor]]:
    """Begin to draw, and yield a function that waits for the noise and sends it to the device, int32 [size].

    The values of a `Gaussian` fit that type, since they are below 32 deviations of at most 2^26.
    """
    is_pinned = has_streams(device) and size * torch.int32.itemsize <= MAX_PINNED
    noise = torch.empty(size, dtype=torch.int32, device="cpu", pin_memory=is_pinned)
    pieces = [(stream, piece.numpy()) for stream, piece in zip(streams, noise.split(PIECE), strict=True)]

    def draw(number: int) -> None:
        stream, values = pieces[number]
        values[:] = stream.take(len(values))

    # The last piece is the shortest, and the step's own thread draws it while a device idles.
    *early, last = range(len(pieces))
    threads = ThreadPoolExecutor(min(_MAX_THREADS, usable_cores()) if early else 1, "p2pfl-noise")
    try:
        ahead = [threads.submit(draw, number) for number in early]

        def finish() -> Tensor:
            draw(last)
            for each in ahead:
                each.result()
            return noise.to(device, non_blocking=is_pinned)

        yield finish
    finally:
        threads.shutdown(cancel_futures=True)
