"""Work that is small but slow must not block the network loop."""

import threading
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from p2pfl.core.machine import Compute, Finish, Started
from p2pfl.node.driver import Driver


class OneComputation:
    def __init__(self, is_slow):
        self.is_slow = is_slow
        self.thread = None

    def handle(self, input, now):
        if isinstance(input, Started):
            return [Compute("work", threading.get_ident, size=8, is_slow=self.is_slow)]
        self.thread = input.result
        return [Finish(None)]


@pytest.mark.parametrize("is_slow", [False, True])
def test_small_work_gets_a_thread_only_if_it_is_slow(is_slow):
    machine = OneComputation(is_slow)
    transport = Mock(identity="peer", run=lambda *_: nullcontext([]), finish_forwarding=AsyncMock())

    async def run():
        await Driver(machine, transport, {}, bytes(32), Mock(), Mock()).run([])

    trio.run(run)
    assert (machine.thread != threading.get_ident()) == is_slow
