"""An invariant of the simulated network: idle members do not count toward the fewest members of a sum."""

from collections.abc import Collection

import numpy as np

from p2pfl.core.machine import Persist
from p2pfl.core.upload_log import Uploading, Voted
from p2pfl.simulation.invariants.check import Check, InvariantViolated, PeerView, Step

_ROUNDING = 1e-5
"""How far a value may be from the base without having been trained, as after its move to a newer base."""


class EnoughUpdates(Check):
    """No peer votes for a sum that has an update, and fewer than `least` of them.

    It judges by the uploaded models, and not by what adverts say. A liar counts as trained, as it counts as a colluder.
    """

    def __init__(self, least: int, liars: Collection[int]) -> None:
        self._least = least
        self._liars = liars
        self._updates: set[tuple[bytes, int]] = set()
        """The session and the place of each upload that differs from its sender's base."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        peer = step.peer
        for effect in step.effects:
            match effect:
                case Persist(record=Uploading(session=session)) if _has_update(peer):
                    self._updates.add((session, peer.place))
                case Persist(record=Voted() as vote):
                    updates = sum((vote.session, who) in self._updates for who in vote.survivors)
                    if updates and updates + sum(who in self._liars for who in vote.survivors) < self._least:
                        raise InvariantViolated(
                            f"{peer.name} in round {vote.round}: only {updates} members of a sum have trained; "
                            f"{self._least} are needed"
                        )


def _has_update(peer: PeerView) -> bool:
    model, base = peer.contribution(), peer.base()
    return model is not None and base is not None and not np.allclose(model, base, rtol=0, atol=_ROUNDING)
