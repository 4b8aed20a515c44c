"""Handling of signals in a process that starts peers: they must stop in order, and not by the terminal's signal."""

import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from types import FrameType


def ignored(signals: Sequence[signal.Signals]) -> AbstractContextManager[None]:
    """Make processes that start in this context ignore signals from their first instruction on."""
    return _handled(signals, signal.SIG_IGN)


@contextmanager
def deferred(signals: Sequence[signal.Signals]) -> Iterator[None]:
    """Handle signals only when this context ends. A signal mask would not do, since any other thread can take them."""
    received: list[int] = []
    try:
        with _handled(signals, lambda number, _: received.append(number)):
            yield
    finally:
        for number in received:
            signal.raise_signal(number)


@contextmanager
def _handled(
    signals: Sequence[signal.Signals], by: signal.Handlers | Callable[[int, FrameType | None], None]
) -> Iterator[None]:
    if threading.current_thread() is not threading.main_thread():
        yield  # Python allows only the main thread to set handlers
        return
    before = {each: signal.signal(each, by) for each in signals}
    try:
        yield
    finally:
        for each, handler in before.items():
            signal.signal(each, handler)


@contextmanager
def interrupted_by_signals() -> Iterator[None]:
    """Treat the first SIGTERM or SIGHUP as Ctrl-C, and ignore later ones. Signals that `nohup` ignores stay ignored."""
    handlers = {each: signal.getsignal(each) for each in (signal.SIGTERM, signal.SIGHUP)}
    before = {each: handler for each, handler in handlers.items() if handler != signal.SIG_IGN}

    def interrupt(number: int, frame: FrameType | None) -> None:
        del number, frame
        for each in before:
            signal.signal(each, signal.SIG_IGN)
        raise KeyboardInterrupt

    for each in before:
        signal.signal(each, interrupt)
    try:
        yield
    finally:
        for each, handler in before.items():
            signal.signal(each, handler)
