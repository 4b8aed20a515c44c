"""Invariants of the simulated network about the end of a training: a peer's report of its last model must be true.

Each is shown every *step*: one input of a peer's state machine, with the effects that the machine returns. With the
effect `Adopt` a peer takes a vector as its model. A peer's *place* is its number in the network.
"""

import hashlib

from p2pfl.core.machine import (
    Adopt,
    Emit,
    Persist,
)
from p2pfl.core.trace import PeerFinished
from p2pfl.core.upload_log import Checkpoint
from p2pfl.gossip.group.events import LAST_SUM_FAILED
from p2pfl.simulation.invariants.check import Check, InvariantViolated, Step


class AgreementProven(Check):
    """A peer that reports that all members agree ends with a model that every other member has had, bit for bit."""

    def __init__(self) -> None:
        self._adopted: dict[int, set[bytes]] = {}
        """By place, the hashes of all models that a peer has adopted."""
        self._last: dict[int, bytes] = {}
        """By place, the hash of the last one."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        place = step.peer.place
        adopted = self._adopted.setdefault(place, set())
        for effect in step.effects:
            if isinstance(effect, Adopt):
                self._last[place] = hashlib.sha256(effect.vector.tobytes()).digest()
                adopted.add(self._last[place])
            elif isinstance(effect, Emit) and isinstance(effect.event, PeerFinished) and effect.event.agreed:
                others = [who for who, models in self._adopted.items() if self._last.get(place) not in models]
                if others:
                    raise InvariantViolated(f"{step.peer.name} says that all agree; m{min(others)} never had its model")


class OneResult(Check):
    """On a graph with a last sum, all peers that end as done or report agreement have one model, bit for bit.

    Peers that have fallen back to settling only come near each other. `StaysMasked` decides whether any may.
    """

    def __init__(self) -> None:
        self._models: dict[int, bytes] = {}
        self._fallen_back: set[int] = set()
        self._results: dict[bytes | None, str] = {}
        """By final model, the first peer that ended with it."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        peer = step.peer
        for effect in step.effects:
            match effect:
                case Adopt(vector=vector):
                    self._models[peer.place] = vector.tobytes()
                case Emit(event=event) if event == LAST_SUM_FAILED:
                    self._fallen_back.add(peer.place)
                case Emit(event=PeerFinished(outcome="done") | PeerFinished(agreed=True)):
                    if peer.place not in self._fallen_back:
                        self._results.setdefault(self._models.get(peer.place), peer.name)
                    if len(self._results) > 1:
                        raise InvariantViolated(f"{' and '.join(self._results.values())} end with different models")


class DoneWithLastAverage(Check):
    """A peer in groups that ends as done holds the average of the last round with training, or a later one.

    Args:
        rounds: the number of rounds with training.
    """

    watches_liars = True

    def __init__(self, rounds: int) -> None:
        self._rounds = rounds
        self._acceptable: set[bytes] = set()
        """The models with which a peer may end: all that any peer has stored with the last average or a later one."""
        self._models: dict[int, bytes] = {}
        """By place, the model that a peer has last adopted."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        place = step.peer.place
        for effect in step.effects:
            match effect:
                case Persist(record=Checkpoint() as checkpoint):
                    self._note_checkpoint(checkpoint)
                case Adopt(vector=vector):
                    self._models[place] = vector.tobytes()
                case Emit(event=PeerFinished(outcome="done")):
                    if self._models.get(place) not in self._acceptable:
                        raise InvariantViolated(f"{step.peer.name} ends as done without the last average")

    def _note_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Accept a checkpoint's average if it is late enough, alone and with the local update that no sum took in."""
        last_training_round = self._rounds - 1
        if checkpoint.released < last_training_round:  # the round of its average, `base`
            return
        self._acceptable.add(checkpoint.base.tobytes())
        if checkpoint.update is not None:
            self._acceptable.add((checkpoint.base + checkpoint.update).tobytes())
