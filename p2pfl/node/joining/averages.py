"""Which averages a member hands out beside the rounds, and to whom. No other model ever leaves it on request."""

from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.ids import PeerId
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import AVERAGE_FILE, FINISHED_FILE, OFFERED_FILE, PROOF_FILE, START_FILE
from p2pfl.node.disk.run_owner import owner_of
from p2pfl.node.disk.versions import earlier_runs


class Averages:
    """A member's averages under the charter in force."""

    def __init__(self, home: Home, charter: Charter) -> None:
        self._home, self._charter = home, charter

    def file_for(self, name: str, peer: PeerId) -> Path | None:
        """Return the file that answers a request; None if there is none, or `peer` must not have it.

        Args:
            name: `START_FILE` for the average with which this charter begins, `PROOF_FILE` for the proof of this
                member's last average under the earlier charter, `AVERAGE_FILE` for the result.
            peer: who asks. Attack: somebody who only has an invitation asks for the trained model.
        """
        run, path = self._home.run_path, None
        if peer not in self._charter.roster() or not self._is_neighbor(peer):
            return None
        if name == AVERAGE_FILE and (run / FINISHED_FILE).exists():
            path = run / AVERAGE_FILE
        elif name == START_FILE:
            path = run / OFFERED_FILE
        elif name == PROOF_FILE:
            runs = [each for each in earlier_runs(self._home) if owner_of(each) == self._charter.continues]
            path = runs[0] / PROOF_FILE if runs else None
        return path if path is not None and path.exists() else None

    def _is_neighbor(self, peer: PeerId) -> bool:
        """On a graph each member has an average of its own. Whoever had them all could solve for single updates."""
        own = self._charter.member(self._home.config.name)
        if self._charter.averaging.topology == "groups":
            return True
        from p2pfl.gossip.overlay.plan import Plan  # noqa: PLC0415 - a standing peer needs no networkx

        return own is not None and peer in Plan.for_peer(self._charter, PeerId(own.peer_id)).weights
