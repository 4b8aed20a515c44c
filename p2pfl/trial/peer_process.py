"""What runs in the process of one peer that `launcher.py` has started."""

import signal
import sys
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.core.errors import P2pflError
from p2pfl.trial.scheduling import share_cores

if TYPE_CHECKING:
    from p2pfl.node.jobs.training.setup import Peer

_REASON_LENGTH = 500
"""The most characters of an error that go to the launcher."""


def run_process(home: str, debug: bool, tell: Connection, wrap: "Callable[[Peer], Peer] | None" = None) -> None:
    """Run one peer in this process. An error goes to the launcher as one line, and sets the exit code.

    Args:
        home: the member's folder.
        debug: whether to print a traceback.
        tell: where the error goes.
        wrap: makes another peer of the prepared one, such as one that lies.
    """
    # A terminal sends these to all processes at once. The launcher reacts, and asks each peer to stop with SIGTERM.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    share_cores()
    from p2pfl.node.disk.home import open_home  # noqa: PLC0415 - after the fork
    from p2pfl.node.jobs.training.run import run_peer  # noqa: PLC0415
    from p2pfl.node.jobs.training.setup import Peer  # noqa: PLC0415 - needs torch and libp2p: not for the launcher itself

    try:
        peer = Peer.prepare(open_home(Path(home)))
        if wrap is not None:
            peer = wrap(peer)
        # From here on the peer handles SIGTERM itself. A second one must not end it while it saves its model.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        run_peer(peer)
    except BaseException as raised:  # noqa: BLE001 - a member's own task may raise anything
        if debug:
            traceback.print_exc()
        error = _cause(raised)
        reason = _reason(error)
        try:
            tell.send_bytes(reason.encode(errors="replace"))
        except OSError:
            print(f"{Path(home).name}: {reason}", file=sys.stderr)  # noqa: T201 - the launcher is gone
        sys.exit(error.exit_code if isinstance(error, P2pflError) else 1)


def _cause(error: BaseException) -> BaseException:
    """Return the first error of concurrent tasks."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _reason(error: BaseException) -> str:
    text = str(error) if isinstance(error, P2pflError) else f"{type(error).__name__}: {error}"
    return " ".join(text.split())[:_REASON_LENGTH]
