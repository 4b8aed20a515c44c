"""A real peer that lies: an honest one whose machine is wrapped, as in the simulated network."""

import random
from collections.abc import Mapping
from dataclasses import dataclass

from p2pfl.core.ids import PeerId
from p2pfl.core.machine import Vector
from p2pfl.core.upload_log import Resume
from p2pfl.crypto.keyring import Keyring
from p2pfl.node.jobs.training.setup import Peer, TrainingMachine
from p2pfl.simulation.faults import Lie
from p2pfl.simulation.liars import LyingMachine
from p2pfl.simulation.matrix.cases import deceived_count


@dataclass(frozen=True)
class LyingPeer(Peer):
    """A peer that lies from its first round on.

    Attributes:
        lie: a key of `p2pfl.simulation.liars.LIES`.
    """

    lie: str = ""

    def machine(self, initial: Vector, resume: Resume | None) -> TrainingMachine:
        """See `Peer`."""
        charter = self.federation.charter
        roster = charter.roster()
        keyring = Keyring(self.signer, charter)
        place = roster.index(PeerId(self.started.peer))
        others = [roster[(place + step) % len(roster)] for step in range(1, len(roster))]
        draw = random.Random(place)  # noqa: S311 - which message to falsify is no secret
        honest = super().machine(initial, resume)
        against = frozenset(others[: deceived_count(self.lie, len(roster))])
        return LyingMachine(honest, Lie(0.0, place, self.lie), place, against, keyring.sign, lambda: 0.0, draw)


def lying(peer: Peer, lies: Mapping[str, str]) -> Peer:
    """Return the same peer, telling the lie that `lies` has under its name, if any."""
    lie = lies.get(peer.home.config.name)
    return LyingPeer(**vars(peer), lie=lie) if lie else peer
