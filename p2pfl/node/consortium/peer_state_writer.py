"""Keeps the `PeerState` on the disk up to date, and tells the operator which members have come or gone.

The process `p2pfl serve` knows which other members it is connected to, and which proposed jobs they have received.
Commands run in other processes, and read this from the stored `PeerState`.
"""

import logging
from collections.abc import Callable, Iterable

from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.neighbors import Neighbors
from p2pfl.node.consortium.peer_state import PeerState, read_peer_state, write_peer_state


class PeerStateWriter:
    """Writes what `neighbors` knows of the other members. `tell` gets a line, and a level of `logging`.

    Attributes:
        state: what was last written.
    """

    def __init__(self, file: LedgerFile, neighbors: Neighbors, tell: Callable[[str, int], None]) -> None:
        self._file = file
        self._neighbors = neighbors
        self._tell = tell
        last_state = read_peer_state(file)
        self.state = PeerState(received=last_state.received, contacts=last_state.contacts)
        write_peer_state(file, self.state)  # clears the links that a killed process has left in the file

    def update(self, waiting_jobs: Iterable[str], *, tells_links: bool) -> None:
        """Write the state if it has changed.

        Args:
            waiting_jobs: the ids of the jobs that wait for approvals. The state says who has received each.
            tells_links: whether to tell of each member that has come or gone.
        """
        neighbors = self._neighbors
        before = self.state
        received = {}
        for job in waiting_jobs:
            receivers = {*before.received.get(job, ()), *neighbors.holders(job)}  # earlier and present ones
            received[job] = tuple(sorted(receivers))
        state = PeerState(
            linked=tuple(sorted(neighbors.linked)),
            without_jobs=tuple(sorted(neighbors.without_jobs)),
            compared=tuple(sorted(neighbors.compared)),
            received=received,
            turned_away_by=tuple(sorted(neighbors.turned_away_by)),
            contacts={**before.contacts, **neighbors.contacts.received},
        )
        if state == before:
            return
        if tells_links:
            for name in sorted({*state.linked} ^ {*before.linked}):
                if name in state.linked:
                    self._tell(f"connected to {name}", logging.INFO)
                else:
                    self._tell(f"lost {name}", logging.WARNING)
        # Warn once if the state suggests that the others have removed this member.
        if state.removal_warning() and not before.removal_warning():
            self._tell(state.removal_warning(), logging.WARNING)
        self.state = state
        write_peer_state(self._file, state)
