"""Connects to a member at the first of its addresses that answers, as in RFC 8305 ("Happy Eyeballs").

An attempt begins 250 ms after the one before, or as soon as that one fails. So an address that does not react costs a
quarter of a second, and not the whole time-out.
"""

from collections.abc import Callable, Sequence
from typing import Generic, Protocol, TypeVar

import trio

from p2pfl.core.errors import RemoteError, Unreachable
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.node.network.addresses import Address
from p2pfl.node.network.proxies import Proxy, ProxyRefused
from p2pfl.node.network.resolving import Lookup, NameNotFound

ATTEMPT_DELAY = Seconds(0.25)
"""Time between the beginnings of two attempts (RFC 8305, section 5)."""
HANDSHAKE_PATIENCE = Seconds(2.0)
"""How long a handshake may take before another address is tried too, so that usually one connection is made. A guess: a
handshake has five round trips."""
NO_ANSWER = "no answer"
"""First words of the reason if an address did not react at all, as behind most firewalls."""

NO_WAY = "the machine that dials has no"
"""First words of the reason if the machine has no way to an address."""


class NoRoute(Unreachable):
    """The machine has no way to addresses of this family. Any other reason says more about the member."""


Opened = TypeVar("Opened")
Connection = TypeVar("Connection")


class Ways(Protocol[Opened, Connection]):
    """How to connect to an address, in two steps, so that only one handshake runs at a time."""

    async def open(self, address: Address) -> Opened:
        """Open a connection to an IP address, or through a relay."""

    async def shake_hands(self, opened: Opened) -> Connection:
        """Prove who is at both ends. Closes the connection if that fails."""

    async def close(self, connection: Opened | Connection) -> None:
        """Close a connection that is not needed. Never raises."""


class _Runner:
    """One of the addresses in a race. Its name may stand for several IP addresses, each of which gets an attempt.

    Attributes:
        text: the multiaddress.
        lookup: resolves it. It is true while it has results that were not dialed yet.
        running: how many of its attempts have begun and not failed.
        failures: the errors of the lookup and of the attempts.
    """

    def __init__(self, text: str, lookup: Lookup) -> None:
        self.text = text
        self.lookup = lookup
        self.running = 0
        self.failures: list[Exception] = []

    def reason(self, seconds: float) -> Exception:
        """Return why this address did not lead to the member."""
        refusal = next((error for error in self.failures if isinstance(error, ProxyRefused)), None)
        self.failures = [error for error in self.failures if not isinstance(error, ProxyRefused)]
        if refusal is None:
            return self._direct_reason(seconds)
        is_only_reason = not self.failures and not self.running and self.lookup.is_over
        if is_only_reason:
            return refusal
        return Unreachable(f"{self._direct_reason(seconds)}; {refusal}")

    def _direct_reason(self, seconds: float) -> Exception:
        """Return the most telling reason, leaving aside what a proxy said."""
        for error in self.failures:
            if isinstance(error, RemoteError):
                return error
        if not self.lookup.is_over:
            return NameNotFound(f"its name was not resolved in {seconds:.3g} s: does the name server answer?")
        has_untried_results = bool(self.lookup)
        if self.running or has_untried_results or not self.failures:
            return Unreachable(f"{NO_ANSWER} in {seconds:.3g} s")
        others = [error for error in self.failures if not isinstance(error, NoRoute)]
        return (others or self.failures)[-1]


class Race(Generic[Opened, Connection]):
    """An attempt to reach a member at several addresses.

    Args:
        peer: the member.
        addresses: multiaddresses, the most likely one first.
        ways: how to connect.
        proxy: the site's proxy.
    """

    def __init__(
        self, peer: PeerId, addresses: Sequence[str], ways: Ways[Opened, Connection], proxy: Proxy | None = None
    ) -> None:
        self._ways = ways
        self._runners = [_Runner(text, Lookup(peer, self._notify, proxy)) for text in addresses]
        self._changed = trio.Event()
        # The earliest times for the next attempt and the next handshake. A failure sets them back to 0: at once.
        self._next_attempt = 0.0
        self._next_handshake = 0.0
        self._winner: Connection | None = None

    async def run(self, timeout: Seconds) -> Connection | None:
        """Return the first connection, or None if there is none in time; then see `failures`."""
        began = trio.current_time()
        self._timeout = timeout
        # With little time, a silent address must leave some for the others.
        self._patience = min(HANDSHAKE_PATIENCE, timeout / max(1, len(self._runners)))
        with trio.move_on_at(began + timeout):
            async with trio.open_nursery() as nursery:
                for runner in self._runners:
                    nursery.start_soon(self._look_up, runner)
                while (ready := await self._next()) is not None:
                    nursery.start_soon(self._attempt, ready, ready.lookup.take(), nursery.cancel_scope)
                    await self._hold()
        return self._winner

    def failures(self) -> dict[str, Exception]:
        """Return why each address failed: a `RemoteError` if somebody answered and one side refused the other."""
        return {runner.text: runner.reason(self._timeout) for runner in self._runners}

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def _look_up(self, runner: _Runner) -> None:
        try:
            await runner.lookup.run(runner.text)
        except Unreachable as error:
            runner.failures.append(error)

    async def _next(self) -> _Runner | None:
        """Wait for the next address to dial; return None if there will be none.

        An address waits for the names of earlier ones to be resolved, but no longer than for an attempt.
        """
        patience = trio.current_time() + ATTEMPT_DELAY
        while True:
            ready = next((runner for runner in self._runners if runner.lookup), None)
            unresolved = next((runner for runner in self._runners if not runner.lookup.is_over), None)
            if ready is None and unresolved is None:
                return None
            if ready is not None:
                is_next = unresolved is None or self._runners.index(ready) <= self._runners.index(unresolved)
                if is_next or trio.current_time() >= patience:
                    return ready
            with trio.move_on_at(patience if ready is not None else float("inf")):
                await self._changed.wait()

    async def _hold(self) -> None:
        """Wait until the next attempt may begin."""
        self._next_attempt = trio.current_time() + ATTEMPT_DELAY
        await self._until(lambda: max(self._next_attempt, self._next_handshake))

    async def _until(self, moment: Callable[[], float]) -> None:
        """Wait until a moment that others may still change."""
        while trio.current_time() < moment():
            with trio.move_on_at(moment()):
                await self._changed.wait()

    async def _attempt(self, runner: _Runner, address: Address, everything: trio.CancelScope) -> None:
        runner.running += 1
        try:
            connection = await self._connect(address)
        except Exception as error:  # noqa: BLE001 - whatever goes wrong, another address may work
            runner.running -= 1
            runner.failures.append(error)
            self._next_attempt = 0.0
            self._notify()
            return
        if self._winner is None:
            self._winner = connection
            everything.cancel()
        else:  # two ended in the same moment
            await self._ways.close(connection)

    async def _connect(self, address: Address) -> Connection:
        opened = await self._ways.open(address)
        try:
            await self._until(lambda: self._next_handshake)
            self._next_handshake = trio.current_time() + self._patience
            self._notify()
            return await self._ways.shake_hands(opened)
        except BaseException:
            self._next_handshake = 0.0
            await self._ways.close(opened)
            raise
