"""Records the curve of a run on the engine simnet, while the network runs."""

import math
from collections import Counter
from collections.abc import Callable, Collection

import numpy as np
import torch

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


class Recorder(Check):
    """Records each peer's model after each round, and what it has sent. Halts the network when the run is to end.

    The row of a round is added when nothing can change it any more: when every peer has ended the next round as well,
    or has finished. Peers that are away may delay this. So the rows do not depend on whether the run ends early.

    Args:
        scenario: the scenario.
        setup: its setup.
        seed: the seed.
        start: the common initial model, float32 [parameters].
        rounds: the number of rounds with local training.
        evaluated: after how many rounds models are evaluated.
        left: the places of peers that have ever been away.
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
        left: Collection[int], watch: Callable[[int], None] | None, observer: Observer,
    ) -> None:  # fmt: skip
        peers = scenario.peers
        self._left, self._observer, self.failure = left, observer, ""
        self._peers, self._rounds, self._evaluated, self._watch = peers, rounds, evaluated, watch
        self._evaluator = ModelEvaluator(scenario, setup)
        self._sent = np.zeros(peers)
        """The bytes that each peer has sent so far."""
        self._records: dict[tuple[int, int], tuple[RoundEnded, float, float]] = {}
        """By round and place, for rounds without a row: how the round ended, the bytes sent by then, and the time."""
        self._complete = Counter[int]()
        """How many peers have completed each round."""
        self._ended = np.full(peers, -1)
        """The latest round that each peer has completed."""
        self._check_rows = False
        self._models = np.tile(start, (peers, 1))
        """Each peer's model after the round of the last row."""
        self._sent_then, self._seconds = np.zeros(peers), 0.0
        """The bytes and the time of the last row."""
        self._read = [0] * peers
        """How many of the models that each peer has adopted are taken into account."""
        self.curve = Curve(seed, StoppingRule(scenario.stopping, setup.task.lower_is_better))
        self._add_row(0)

    def step(self, step: Step) -> None:
        """Count what is sent, and record how rounds end."""
        if self._check_rows:  # The effects of the previous step have been carried out by now.
            self._check_rows = False
            self._add_final_rows()
        place = step.peer.place
        for effect in step.effects:
            match effect:
                case Send(_, message):
                    self._sent[place] += len(encode_header(message))
                case SendBulk(peers, message, payload):
                    self._sent[place] += len(peers) * (len(encode_header(message)) + payload.nbytes)
                case Emit(RoundEnded() as ended):
                    self._ended[place], self._check_rows = ended.round, True
                    if ended.round < self._rounds:
                        self._record_end(ended, place)
                case Finish(error):
                    self._check_rows = True
                    # A peer that was away may give up because the others have ended. An attacker may fail by its lies.
                    if error is not None and place not in self._left and place < self._evaluator.honest:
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
        self._records[ended.round, place] = (ended, float(self._sent[place]), self.network.now)
        self._complete[ended.round] += 1
        if self._watch is not None and self._complete[ended.round] == self._peers:
            self._watch(ended.round + 1)

    def _add_final_rows(self) -> None:
        """Add the rows that nothing can change any more."""
        ended = [math.inf if peer.finished else self._ended[peer.place] for peer in self.network.peers]
        while not self.curve.outcome and len(self.curve.rows) <= min(self._rounds, *ended):
            self._add_row(len(self.curve.rows))
        if self.curve.outcome:
            self.network.halt()

    def _add_row(self, complete: int) -> None:
        """Add the row after this number of completed rounds."""
        losses = np.full(self._peers, math.nan)
        honest = losses[: self._evaluator.honest]
        outcomes = ["full"] * self._peers
        for place in range(self._peers) if complete else ():
            self._models[place] = self._adopted(place, complete)
            outcomes[place] = "skip"
            if (complete - 1, place) in self._records:
                record, self._sent_then[place], at = self._records.pop((complete - 1, place))
                losses[place] = math.nan if record.loss is None else record.loss
                outcomes[place], self._seconds = record.outcome or "full", max(self._seconds, at)
        row: dict[str, float] = {
            "seed": self.curve.seed,
            "round": complete,
            "train_loss": float(np.nanmean(honest)) if not np.isnan(honest).all() else math.nan,
            "working": sum(outcome != "skip" for outcome in outcomes),
            "modelled_bytes": float(self._sent_then.mean()),
            "modelled_seconds": self._seconds,
        }
        if complete in self._evaluated:
            row |= self._evaluator.measure(self._models, losses, self.curve, complete)
        else:
            row["consensus"] = consensus_distance(self._models[: self._evaluator.honest])
        models = self._models[: self._evaluator.honest]
        self._observer.add_to(row, lambda: torch.from_numpy(models.copy()), torch.from_numpy(honest))
        self.curve.add(row)

    def _adopted(self, place: int, complete: int) -> Vector:
        """Return the last model that a peer adopted within this number of rounds."""
        model: Vector = self._models[place]
        adopted = self.network.peers[place].adopted
        while self._read[place] < len(adopted) and adopted[self._read[place]][0] < complete:
            model = adopted[self._read[place]][1]
            self._read[place] += 1
        return model
