"""Finds out whether a lie was told. A liar that never gets its turn would pass every test."""

from unittest.mock import patch

from p2pfl.core.machine import Send, SendBulk
from p2pfl.simulation.faults import Lie
from p2pfl.simulation.invariants import Check
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.liar import Way
from p2pfl.simulation.matrix import PATIENCE, matrix_network
from p2pfl.simulation.standard import standard_network

TOLD_IN_A_GROUP = sorted(LIES.keys() - {"salts", "overwrite"})
"""The other two need the signing of a charter (`test_lies.py`), and a sum without masks (`test_all_sums.py`)."""


class _Differs(Exception):
    pass


class Transcript(Check):
    """Records what liars send. Given the messages of another run, it ends this run at the first difference."""

    watches_liars = True

    def __init__(self, expected=None):
        self.sent = []
        self._expected = expected

    def step(self, step):
        for effect in step.effects if step.peer.lying else ():
            if isinstance(effect, Send):
                self._note((effect.peer, effect.message))
            elif isinstance(effect, SendBulk):
                self._note((effect.peers, effect.message, effect.payload.tobytes()))

    def _note(self, sent):
        if self._expected is not None and self._expected[len(self.sent) : len(self.sent) + 1] != [sent]:
            raise _Differs
        self.sent.append(sent)

    def shows(self, lie, run):
        """Return whether the liar sends anything else if it is honest. `run(check)` repeats the recorded run."""
        honest = Transcript(self.sent)
        with patch.dict(LIES, {lie: Way("follows the protocol")}):
            try:
                run(honest)
            except _Differs:
                return True
        return honest.sent != self.sent


def run_told(case, seconds, **options):
    """Run a case, assert that each of its lies was told, and return its network."""

    def run(check):
        network = standard_network(case, checks=[check], **options)
        network.run(seconds)
        return network

    transcript = Transcript()
    network = run(transcript)
    for lie in {fault.how for fault in case.schedule().faults if isinstance(fault, Lie)}:
        assert transcript.shows(lie, run), f"the lie {lie} was never told"
    return network


def is_told(plan, seconds):
    """Return whether the lie of a case of the matrix is told within so many virtual seconds."""

    def run(check):
        network, _ = matrix_network(plan, strict=False, checks=[check])
        network._events.add(seconds, network.halt)
        network.run(PATIENCE)

    transcript = Transcript()
    run(transcript)
    return transcript.shows(plan.lie, run)


def is_told_and_harmless(plan):
    """Run a case of the matrix, whose judge raises for any harm. Return whether its lie was told."""
    print(plan.command())  # noqa: T201 - pytest shows it beside a failure
    transcript = Transcript()
    matrix_network(plan, checks=[transcript])[1].run()
    return transcript.shows(plan.lie, lambda check: matrix_network(plan, checks=[check])[1].network.run(PATIENCE))


def in_turn(choices, lie):
    """Return the choices, beginning with another one for each lie."""
    first = sorted(LIES).index(lie) % len(choices)
    return [*choices[first:], *choices[:first]]
