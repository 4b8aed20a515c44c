"""Makes a peer whose script has ended count as absent, so that the others do not wait for local steps in vain.

The peer misses its script only when it needs the next update, so it first finishes any sum that it has joined. It sends
no goodbye: to the others it is a member that is down, and may return.
"""

import math
from collections.abc import Callable

import trio

from p2pfl.core.terms import Deadlines
from p2pfl.core.trace import Event, ScriptBack, ScriptLost, State
from p2pfl.node.driver import Driver
from p2pfl.node.monitoring.status_file import StatusWriter

POLL_SECONDS = 0.5


async def watch_script(
    is_missing: Callable[[], bool],
    deadlines: Deadlines,
    driver: Driver,
    status: StatusWriter,
    record: Callable[[Event], None],
    stop_asked: trio.Event,
) -> None:
    """Record when the script goes and returns. With `deadlines.training`, drop all links after `deadlines.silence`."""
    patience = math.inf if deadlines.training is None else deadlines.silence
    while True:
        while not is_missing():
            await trio.sleep(POLL_SECONDS)
        record(ScriptLost("this member's script has ended; the peer waits until it is started again"))
        absent_at = trio.current_time() + patience
        while is_missing():
            needs_update = status.progress.state == State.TRAINING
            if needs_update and stop_asked.is_set():
                driver.stop()  # A second request does not wait for the round, which cannot end.
            elif needs_update and trio.current_time() >= absent_at:
                driver.pause_links("this member's script does not run")
            await trio.sleep(POLL_SECONDS)
        driver.resume_links()
        record(ScriptBack("this member's script is back"))
