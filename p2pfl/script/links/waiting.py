"""Tells a script whom its peer waits for. A script that waits in silence would seem to hang."""

import sys
import time
from pathlib import Path

from p2pfl.node.jobs.training.script.channel import Channel
from p2pfl.node.monitoring.status_file import progress_in
from p2pfl.script.links.job_peer import JobPeer
from p2pfl.script.links.peer_process import PeerProcess
from p2pfl.script.links.transfer_lines import TransferLines

LOOK_SECONDS = 2
"""How often a waiting script reads its peer's status."""
SILENT_SECONDS = 60
"""After waiting so long for a peer that names nobody, a script says so, once."""


class Waiting:
    """The lines of all waits of one script."""

    def __init__(self, peer: PeerProcess | JobPeer) -> None:
        self._peer = peer
        self._has_told = False

    def tell_until_message(self, channel: Channel, run: Path, caller: str, *, is_for_sum: bool) -> None:
        """Return when the peer's next message begins. `is_for_sum` says that the script waits in `secure_sum`."""
        told = ""
        waited = 0
        lines = TransferLines(caller)
        while channel.is_silent_for(LOOK_SECONDS):
            waited += LOOK_SECONDS
            status = progress_in(run)
            if status is not None and (transfers := status.running_transfers(time.time())):
                lines.show(transfers)
                self._has_told = True
            wait = "" if status is None or status.lacks_script else status.wait_text()
            if is_for_sum and isinstance(self._peer, JobPeer):
                wait = self._peer.link_warning() or wait
            if not wait and waited >= SILENT_SECONDS and not self._has_told:
                awaited = "the other members" if is_for_sum else "the next round"
                wait = f"has waited {waited} s for {awaited}, and waits on; p2pfl status says more"
            if wait and wait != told:
                told = wait
                self._has_told = True
                sys.stderr.write(f"{caller}: {wait}\n")
