"""Records the learning curve of a simulation in which the code of real peers runs on a simulated network (simnet).

The network calls `Recorder.step` for each *step*: one peer has handled one input, and has returned *effects*, such as
messages to send or the report that a round has ended. The recorder turns these into a `Curve`, whose row k has the
losses, bytes and time after k rounds. Peers are not all in the same round, so their reports wait here until a row is
final. A peer's *place* is its index in the network; honest peers come before attackers.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from p2pfl.core.machine import Emit, Finish, Send, SendBulk, Vector
from p2pfl.core.trace import RoundEnded
from p2pfl.core.wire import encode_header
from p2pfl.gossip.theory.consensus import consensus_distance
from p2pfl.lab.results.curves import Curve, StoppingRule
from p2pfl.lab.results.measuring import ModelEvaluator
from p2pfl.lab.results.observing import Observer
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.setup import Setup
from p2pfl.simulation.invariants import Check, Step
from p2pfl.simulation.simnet import Network


class _RoundEnd(NamedTuple):
    """How a peer ended a round, how many bytes it had sent by then, and the virtual time."""

    event: RoundEnded
    sent: float
    at: float


class Recorder(Check):
    """Records each peer's model after each round, and what it has sent. Halts the network when the run is to end.

    The row of a round is added when nothing can change it any more: when every peer has ended the next round as well,
    or has finished. Peers that are away may delay this. So the rows do not depend on whether the run ends early.

    Args:
        scenario: the scenario.
        setup: the task and data that were built from it.
        seed: the seed of this curve.
        start: the common initial model, float32 [parameters].
        rounds: the number of rounds with local training.
        evaluated: the rows for which the models are evaluated on test data.
        ever_away: the places of peers that the scenario has taken offline at some time; it grows during the run.
        watch: is called with the number of rounds that all peers have completed.
        observer: adds the user's numbers to the rows.

    Attributes:
        network: the network, to be set before it runs.
        curve: the rows so far. The row before the first round is there from the start.
        failure: which honest peer failed, and why; empty if none did.
    """

    network: Network

    def __init__(
        self, scenario: Scenario, setup: Setup, seed: int, start: Vector, rounds: int, evaluated: set[int],
        ever_away: Collection[int], watch: Callable[[int], None] | None, observer: Observer,
    ) -> None:  # fmt: skip
        peers = scenario.peers
        self._ever_away = ever_away
        self._observer = observer
        self.failure = ""
        self._peers = peers
        self._rounds = rounds
        self._evaluated_rows = evaluated
        self._watch = watch
        self._evaluator = ModelEvaluator(scenario, setup)

        # What the peers have done so far.
        self._sent = np.zeros(peers)
        """The bytes that each peer has sent so far."""
        self._round_ends: dict[tuple[int, int], _RoundEnd] = {}
        """By round and place, for the rounds that have no row yet."""
        self._peers_done = Counter[int]()
        """How many peers have completed each round."""
        self._last_round = np.full(peers, -1)
        """The latest round that each peer has completed; -1 before its first."""
        self._may_have_final_rows = False
        """Whether a peer ended a round, or finished, in the previous step."""

        # The state at the last row.
        self._models = np.tile(start, (peers, 1))
        """Each peer's model after the round of the last row."""
        self._sent_at_last_row = np.zeros(peers)
        """The bytes that each peer had sent by the last row."""
        self._seconds = 0.0
        """The time of the last row."""
        self._adoptions_read = [0] * peers
        """For each peer, how many entries of its list of models `_model_after` has read."""
        self.curve = Curve(seed, StoppingRule(scenario.stopping, setup.task.lower_is_better))
        self._add_row(0)

    def step(self, step: Step) -> None:
        """Count what is sent, and record how rounds end."""
        if self._may_have_final_rows:  # The effects of the previous step have been carried out by now.
            self._may_have_final_rows = False
            self._add_final_rows()
        place = step.peer.place
        for effect in step.effects:
            match effect:
                case Send(_, message):
                    self._sent[place] += len(encode_header(message))
                case SendBulk(peers, message, payload):
                    self._sent[place] += len(peers) * (len(encode_header(message)) + payload.nbytes)
                case Emit(RoundEnded() as ended):
                    self._last_round[place] = ended.round
                    self._may_have_final_rows = True
                    if ended.round < self._rounds:
                        self._record_end(ended, place)
                case Finish(error):
                    self._may_have_final_rows = True
                    # A peer that was away may give up because the others have ended. An attacker may fail by its lies.
                    is_honest = place < self._evaluator.honest
                    if error is not None and is_honest and place not in self._ever_away:
                        self.failure = f"{step.peer.name}: {error}"
                        self.network.halt()
                case _:
                    pass

    def complete_curve(self) -> Curve:
        """Return the curve with all its rows, after the network has ended."""
        while not self.curve.outcome and len(self.curve.rows) <= self._rounds:
            self._add_row(len(self.curve.rows))
        return self.curve

    def _record_end(self, ended: RoundEnded, place: int) -> None:
        self._round_ends[ended.round, place] = _RoundEnd(ended, float(self._sent[place]), self.network.now)
        self._peers_done[ended.round] += 1
        if self._watch is not None and self._peers_done[ended.round] == self._peers:
            self._watch(ended.round + 1)

    def _add_final_rows(self) -> None:
        """Add the rows that nothing can change any more."""
        # Rounds count from 0, so row k shows the end of round k - 1. It is final one round later: once all peers that
        # still run have ended round k.
        ended = [int(self._last_round[peer.place]) for peer in self.network.peers if not peer.finished]
        last_final_row = min([self._rounds, *ended])
        while not self.curve.outcome and len(self.curve.rows) <= last_final_row:
            self._add_row(len(self.curve.rows))
        if self.curve.outcome:  # The scenario's rule for stopping early is met.
            self.network.halt()

    def _add_row(self, rounds_done: int) -> None:
        """Add the row after this number of completed rounds."""
        if rounds_done > 0:
            losses, working = self._advance_to(rounds_done)
        else:  # The row before the first round has the initial models, and counts all peers as working.
            losses = np.full(self._peers, math.nan)
            working = self._peers
        honest_losses = losses[: self._evaluator.honest]
        honest_models = self._models[: self._evaluator.honest]
        row: dict[str, float] = {
            "seed": self.curve.seed,
            "round": rounds_done,
            "train_loss": math.nan if np.isnan(honest_losses).all() else float(np.nanmean(honest_losses)),
            "working": working,
            "modelled_bytes": float(self._sent_at_last_row.mean()),
            "modelled_seconds": self._seconds,
        }
        if rounds_done in self._evaluated_rows:
            row |= self._evaluator.measure(self._models, losses, self.curve, rounds_done)
        else:
            row["consensus"] = consensus_distance(honest_models)
        self._observer.add_to(row, lambda: torch.from_numpy(honest_models.copy()), torch.from_numpy(honest_losses))
        self.curve.add(row)

    def _advance_to(self, rounds_done: int) -> tuple[NDArray[np.float64], int]:
        """Update the models, bytes and time from those of the last row to those after `rounds_done` rounds.

        Returns:
            Each peer's loss in that round, [peers], nan if it has none; and how many peers took part in it.
        """
        losses = np.full(self._peers, math.nan)
        working = 0
        for place in range(self._peers):
            self._models[place] = self._model_after(place, rounds_done)
            end = self._round_ends.pop((rounds_done - 1, place), None)
            if end is None:  # The peer was away.
                continue
            self._sent_at_last_row[place] = end.sent
            self._seconds = max(self._seconds, end.at)
            if end.event.loss is not None:
                losses[place] = end.event.loss
            if end.event.outcome != "skip":
                working += 1
        return losses, working

    def _model_after(self, place: int, rounds_done: int) -> Vector:
        """Return a peer's model after this number of rounds.

        The network lists each model that a peer has adopted, with its round. This reads on in that list from where the
        last call stopped. A peer that has adopted nothing since keeps its model.
        """
        model: Vector = self._models[place]
        adopted = self.network.peers[place].adopted
        while self._adoptions_read[place] < len(adopted):
            round, vector = adopted[self._adoptions_read[place]]
            if round >= rounds_done:
                break
            model = vector
            self._adoptions_read[place] += 1
        return model
