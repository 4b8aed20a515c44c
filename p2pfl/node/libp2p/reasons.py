"""Finds out from libp2p's exceptions why a connection failed."""

import os

from libp2p.transport.exceptions import MuxerUpgradeFailure

from p2pfl.core.errors import RemoteError


def explain(error: BaseException) -> str:
    """Return the reason for an exception of libp2p in a few words, from the innermost cause."""
    if isinstance(error, BaseExceptionGroup):
        return explain(error.exceptions[0])
    if isinstance(error, MuxerUpgradeFailure):
        return "it closed the connection after the handshake: is this peer on its roster?"
    if error.__cause__ is not None:
        return explain(error.__cause__)
    if isinstance(error, OSError) and error.errno and error.errno > 0:
        return os.strerror(error.errno)  # the full text would repeat the address
    return str(error).splitlines()[0] if str(error) else type(error).__name__


def errno_in(error: BaseException) -> int | None:
    """Return the number of the system's error that caused an exception; None if there is none."""
    inner = _cause(error)
    number = error.errno if isinstance(error, OSError) else None
    if inner is None:
        return number
    return errno_in(inner) or number


def objection_in(error: BaseException) -> RemoteError | None:
    """Return the error with which one end of a handshake refused the other; None if the exception has another cause."""
    if isinstance(error, RemoteError):
        return error
    inner = _cause(error)
    return None if inner is None else objection_in(inner)


def _cause(error: BaseException) -> BaseException | None:
    return error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__
