"""Members that share metrics in the simulated network. Their evaluations go into real files."""

import itertools
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest

from p2pfl.core.machine import Emit
from p2pfl.core.trace import PeerFinished, SharedEvaluated
from p2pfl.core.wire import JobMessage
from p2pfl.crypto.suite import suite
from p2pfl.gossip.exact_sum.party import Party
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.sharing.history import History
from p2pfl.gossip.sharing.machine import EvaluatingMachine, Sharing
from p2pfl.gossip.sharing.named_sum import Summing, Withheld
from p2pfl.node.disk.evaluation_files import EvaluationFiles
from p2pfl.node.disk.shared_values import evaluations_in
from p2pfl.simulation import standard
from p2pfl.simulation.case import Case
from p2pfl.simulation.chance import stream
from p2pfl.simulation.faults import Crash, Schedule

PATIENCE = 60.0


def values_of(place, average):
    return {
        "counts": np.array([2**55 + place, digest(average)[0] * place]),
        "sum": np.array(1e12 * place + float(average[1])),
    }


class Member:
    """The `Evaluator` of one member, over all its restarts."""

    def __init__(self, place, run, scores):
        self.place, self.run, self.scores = place, run, scores
        self.withholds = ()
        self.shift = 0.0
        self.tamper = lambda effects: effects
        self.starts = itertools.count()
        self.averages, self.totals = {}, {}
        (run / "shared").mkdir(parents=True)

    def measure(self, rounds, average, average_digest, *, is_last):
        if rounds in self.withholds:
            raise Withheld("it has no examples")
        self.rounds, self.average = rounds, average.copy()
        return values_of(self.place, average)

    def compute(self, totals):
        self.averages[self.rounds] = self.average
        self.totals[self.rounds] = totals
        return {"score": float(self.scores[self.rounds])}

    def store(self, evaluation):
        return self.files.store(evaluation, {}, evaluation.average)

    @property
    def evaluated(self):
        return [each.rounds for each in evaluations_in(self.run)]


class _Machine(EvaluatingMachine):
    def handle(self, input, now):
        member = self._sharing.evaluator
        effects = super().handle(input, now)
        if any(isinstance(each, Emit) and isinstance(each.event, SharedEvaluated) for each in effects):
            member.files.complete_latest()
        return member.tamper(effects)


class Training:
    """A training whose metric after r rounds is `scores[r]`. `faults=None` draws them from the case's mix."""

    def __init__(self, folder, scores, peers=3, faults=(), seed=0, patience=None, monitor="score", every=1, **case):
        self.members = [Member(place, folder / str(place), scores) for place in range(peers)]
        schedule = None if faults is None else Schedule(tuple(faults))
        self.case = Case(
            seed, faults=schedule, peers=peers, group=8, rounds=len(scores) - 1, words=16, **{"release": "0.5.0"} | case
        )
        self._history = History(monitor, "max", patience)
        self._every = every

    def _machine(self, plan, keyring, initial, *rest):
        member = self.members[plan.me]
        start = next(member.starts)
        names = dict(zip(plan.roster, plan.names, strict=True))
        party = Party(plan.charter, plan.roster[plan.me], names, start=start, patience=PATIENCE)
        summing = Summing(party, suite("aes"), stream(self.case.seed, f"{plan.me}/{start}").randbytes)
        member.files = EvaluationFiles(member.run, plan.charter, replace(self._history))
        member.machine = _Machine(
            Sharing(summing, self._every, member.files.history, member), plan, keyring, initial + member.shift, *rest
        )
        return member.machine

    def _machine_on_graph(self, plan, _settling, *rest):
        return self._machine(plan, *rest)

    def run(self, director=None):
        machines = patch.multiple(standard, GroupMachine=self._machine, StarMachine=self._machine_on_graph)
        with machines, patch("os.fsync"):
            self.network = standard.standard_network(self.case, director=director)
            if not self.case.rounds:  # An evaluation job may fail, which the invariants of a training forbid.
                self.network._machines.checks = ()
            self.network.run(600)
        return self

    def events(self, place, kind):
        return [event for _, event in self.network.peers[place].events if isinstance(event, kind)]

    def is_done(self, place):
        return any(event.outcome == "done" for event in self.events(place, PeerFinished))

    def finals(self):
        """Return for each member that is done after how many rounds its final model was evaluated; None if never."""
        rounds = {digest(average): at for member in self.members for at, average in member.averages.items()}
        return [
            rounds.get(digest(each.machine.last_average.vector)) for each in self.members if self.is_done(each.place)
        ]

    def verify_totals(self):
        for member in self.members:
            for rounds in member.evaluated:
                parts = [values_of(place, member.averages[rounds]) for place in range(len(self.members))]
                assert member.totals[rounds]["counts"].tolist() == sum(part["counts"] for part in parts).tolist()
                np.testing.assert_allclose(member.totals[rounds]["sum"], sum(part["sum"] for part in parts), rtol=1e-15)


def quick_if(is_quick, *values):
    return pytest.param(*values, marks=() if is_quick else pytest.mark.long)


def is_of_sum(effect, before, topic):
    """Return whether an effect sends such a message in the evaluation `before` a round; None for any sum."""
    message = getattr(effect, "message", None)
    return isinstance(message, JobMessage) and message.topic == topic and before in (None, message.charter[-1])


def crash_at(before, topic, sent=0, restart_after=3):
    """Return a director that kills member 1 once, when it has `sent` so many such messages."""

    def direct(network, peer, input, effects):
        found = [at for at, effect in enumerate(effects) if is_of_sum(effect, before, topic)]
        if peer.place != 1 or peer.incarnation or not found:
            return ()
        return [([*found, len(effects)][min(sent, len(found))], Crash(network.now, 1, restart_after))]

    return SimpleNamespace(step=direct)
