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
    If the run `has_faint_updates`, as small as rounding errors, such a change hides others but needs no cover.
    """

    def __init__(self, least: int, liars: Collection[int], *, has_faint_updates: bool = False) -> None:
        self._least = least
        self._liars = liars
        self._least_to_hide = 0.0 if has_faint_updates else _ROUNDING
        self._changes: dict[tuple[bytes, int], float] = {}
        """By session and place, how far an upload is from its sender's base."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        peer = step.peer
        for effect in step.effects:
            match effect:
                case Persist(record=Uploading(session=session)):
                    self._changes[session, peer.place] = _change_of(peer)
                case Persist(record=Voted() as vote):
                    changes = [self._changes.get((vote.session, who), 0.0) for who in vote.survivors]
                    updates = sum(change > self._least_to_hide for change in changes)
                    liars = sum(who in self._liars for who in vote.survivors)
                    if any(change > _ROUNDING for change in changes) and updates + liars < self._least:
                        raise InvariantViolated(
                            f"{peer.name} in round {vote.round}: only {updates} members of a sum have trained; "
                            f"{self._least} are needed"
                        )


def _change_of(peer: PeerView) -> float:
    model, base = peer.contribution(), peer.base()
    return 0.0 if model is None or base is None else float(np.abs(model - base).max())
