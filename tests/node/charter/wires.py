"""Members' connections in memory. Like the real ones they serve the roster, and guests where a handler allows them."""

import math
from contextlib import asynccontextmanager, suppress

import trio

from p2pfl.core.errors import P2pflError, Unreachable
from p2pfl.node.charter.change_watcher import NextCharterWatcher
from p2pfl.node.disk.charter_file import load_any_charter


class Pipe:
    """One end of a stream."""

    def __init__(self, peer, sending, receiving):
        self.peer, self._sending, self._receiving, self._held = peer, sending, receiving, b""

    async def write(self, data):
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            await self._sending.send(bytes(data))

    async def read_into(self, view):
        while len(self._held) < len(view):
            try:
                self._held += await self._receiving.receive()
            except trio.EndOfChannel:
                return False
        view[:], self._held = self._held[: len(view)], self._held[len(view) :]
        return True

    async def reset(self):
        self._sending.close()


class Wire:
    def __init__(self, network, me, roster):
        self._network, self.me, self.roster, self.guests, self.handlers = network, me, set(roster), set(), {}

    @asynccontextmanager
    async def run(self, *_):
        yield ()

    async def keep_reachable(self, addresses):
        pass

    async def connect(self, peer, addresses, timeout):
        await trio.lowlevel.checkpoint()

    def is_connected(self, peer):
        return peer in self._network.wires and frozenset((self.me, peer)) not in self._network.cut

    def set_stream_handler(self, protocol, handler, *, to_guests=False):
        self.handlers[protocol] = handler, to_guests

    async def open_stream(self, peer, protocol):
        other = self._network.wires.get(peer)
        handler, to_guests = (None, False) if other is None else other.handlers.get(protocol, (None, False))
        if handler is None or not (self.me in other.roster or (to_guests and self.me in other.guests)):
            raise Unreachable("no answer")
        there, back = trio.open_memory_channel(math.inf), trio.open_memory_channel(math.inf)

        async def serve(stream):
            with suppress(P2pflError):
                await handler(stream)
            await stream.reset()

        self._network.nursery.start_soon(serve, Pipe(self.me, back[0], there[1]))
        return Pipe(peer, there[0], back[1])


class Network:
    """All wires, and the running peers' watchers, which look only when `look` tells them to."""

    def __init__(self, nursery):
        self.nursery, self.wires, self.cut, self.watchers, self.stopped, self.notes = nursery, {}, set(), {}, set(), []

    def wire(self, peer, roster=()):
        self.wires[peer] = Wire(self, peer, roster)
        return self.wires[peer]

    def transport_under(self, home, charter, identity, is_visit=True):
        return self.wire(identity.peer_id, charter.roster())

    async def watch(self, *homes):
        for home in homes:
            charter, name = load_any_charter(home.charter_path), home.config.name
            wire = self.transport_under(home, charter, home.identity())
            stop = lambda name=name: self.stopped.add(name)  # noqa: E731
            watcher = NextCharterWatcher(home, charter, home.signer("aes"), wire, (), stop, self.notes.append)
            self.watchers[name], watcher._is_over = watcher, True  # so that `keep` only begins to answer
            await watcher.keep()

    async def look(self, times=2):
        for _ in range(times):
            for name, watcher in self.watchers.items():
                if name not in self.stopped:
                    await watcher._look()


def in_memory(main, clock=None):
    """Return the result of `main(network)`."""

    async def run():
        async with trio.open_nursery() as nursery:
            result = await main(Network(nursery))
            nursery.cancel_scope.cancel()
        return result

    return trio.run(run, clock=clock)
