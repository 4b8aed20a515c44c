"""Lets an error of the proxy's tasks (`proxy.py`) leave trio's nursery as itself, for a message of one line."""

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from p2pfl.core.errors import P2pflError


class FirstError:
    """Carries the first `P2pflError` of a nursery's tasks out of it. Trio would wrap it in an exception group."""

    def __init__(self) -> None:
        self._error: P2pflError | None = None

    @contextmanager
    def catch(self, nursery: trio.Nursery) -> Iterator[None]:
        """If the block raises such an error, keep it and cancel the nursery."""
        try:
            yield
        except P2pflError as error:
            self._error = self._error or error
            nursery.cancel_scope.cancel()

    def reraise(self) -> None:
        """Raise the error, if there was one. Call this after the nursery has ended."""
        if self._error is not None:
            raise self._error
