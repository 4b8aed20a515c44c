"""A lock for the writers of a connection, which nearly always find it free."""

import trio


class Turn:
    """Lets one task write at a time, in order of arrival.

    `trio.Lock` also keeps track of its owner, which takes longer than encrypting a small message.
    """

    def __init__(self) -> None:
        self.is_taken = False
        self._waiting = trio.lowlevel.ParkingLot()

    def take_now(self) -> bool:
        """Take the turn if it is free; return whether it was."""
        was_free = not self.is_taken
        self.is_taken = True
        return was_free

    async def take(self) -> None:
        """Wait for the turn. A task that is cancelled does not get it."""
        await trio.lowlevel.checkpoint_if_cancelled()
        if not self.take_now():
            await self._waiting.park()

    def release(self) -> None:
        """Pass the turn on to the task that has waited longest."""
        if self._waiting:
            self._waiting.unpark()
        else:
            self.is_taken = False

    async def __aenter__(self) -> None:
        await trio.lowlevel.checkpoint()  # like `trio.Lock`; only `take` saves that
        await self.take()

    async def __aexit__(self, *_: object) -> None:
        self.release()
