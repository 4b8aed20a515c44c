"""A member that signs a false sum is excluded, and nobody can make an honest aggregator look like one."""

from dataclasses import replace
from random import Random

import pytest

from p2pfl.core.errors import Malformed
from p2pfl.core.ids import Round
from p2pfl.core.machine import Received
from p2pfl.core.statements import FalseSum, Result, SecondVote, Statement
from p2pfl.core.wire import Proof
from p2pfl.gossip.round.blame.accusations import convict
from p2pfl.gossip.round.blame.conviction import Lie
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.simulation import faults
from p2pfl.simulation.liars import LyingMachine
from tests.gossip.round.false_sums import added
from tests.gossip.round.liars import LIAR, Federation, Protected, is_upload, send_wrong_header
from tests.gossip.tampering import chain, observe, says, signed
from tests.pump import FastKeyring

RESULT = Result(Round(0), bytes(32), 0, b"d" * 32, b"s" * 32)


def proof(result: Statement, *witnesses: int) -> tuple[Statement, ...]:
    return result, *(signed(who, FalseSum(Round(0), bytes(32), result.digest())) for who in witnesses)


@pytest.mark.long_except("4-1-None")
@pytest.mark.parametrize(
    ("members", "colluders", "change_clip"), [(4, 1, None), (4, 1, 64.0), (8, 1, None), (6, 2, None)]
)
def test_the_signer_is_excluded_and_the_round_is_full(members: int, colluders: int, change_clip: float | None) -> None:
    kind = type("Sums", (Protected,), {"change_clip": change_clip, "covers": True})
    honest, pump = (kind(members, rounds=2, colluders=colluders, lies=lies) for lies in ({}, {LIAR: added(4, 1)}))
    for each in (honest, pump):
        each.start()
        each.run_rounds(2, LIAR)
    assert pump.convicted(LIAR) == {(f"m{LIAR}", str(Lie.SUM))}
    for node in pump.honest(LIAR):
        assert [record.outcome for record in node.rounds[:2]] == [Outcome.FULL] * 2
        assert node.checkpoints[0].base.tobytes() == honest.nodes[0].checkpoints[0].base.tobytes()
        assert f"m{LIAR}" not in node.rounds[1].enrolled


@pytest.mark.parametrize(("members", "colluders", "needed"), [(3, 1, 2), (4, 1, 2), (6, 3, 4), (8, 1, 4)])
def test_too_few_witnesses_convict_nobody(members: int, colluders: int, needed: int) -> None:
    terms, result = Protected(members, colluders=colluders).plan(0).all_terms(Round(0)), signed(0, RESULT)
    enough = proof(result, *range(1, needed + 1))
    assert convict(terms, FastKeyring(0), None, enough).who == 0
    for last in (0, 1, members):  # the accused, a witness again, a member of another group
        with pytest.raises(Malformed, match="too few"):
            convict(terms, FastKeyring(0), None, proof(result, *range(1, needed), last))
    with pytest.raises(Malformed, match="another sum"):
        convict(terms, FastKeyring(0), None, (signed(0, replace(RESULT, chunk=1)), *enough[1:]))


def test_two_results_convict_only_if_they_are_of_one_chunk() -> None:
    pump = Protected(4)
    known = pump.plan(0).all_terms(Round(0)), FastKeyring(0), pump.masks(0)
    other = replace(RESULT, digest=bytes(32))
    assert convict(*known, (signed(1, RESULT), signed(1, other))).lie is Lie.TWICE
    with pytest.raises(Malformed, match="do not contradict"):
        convict(*known, (signed(1, RESULT), signed(1, replace(other, chunk=1))))


def test_false_witnesses_take_nobody_out_of_a_certified_sum(monkeypatch: pytest.MonkeyPatch) -> None:
    """That would show its vector. More members collude here than the charter tolerates."""
    send_wrong_header(monkeypatch, 0, lambda index: True)
    pump, votes = Protected(8, rounds=1), set()
    observe(pump, lambda s, r, m: says(m, SecondVote) and votes.add(m.statement.content.survivors))
    pump.start()
    machines = [node.machine for node in pump.nodes.values()]
    pump.run(until=lambda: all(each.session is not None and each.session.survivors for each in machines))
    forged = Proof(pump.charter.hash(), Round(0), proof(signed(0, RESULT), 1, 2, 3, 4))
    for place in range(2, 8):
        pump.feed(place, Received(pump.roster[LIAR], forged))
    pump.run_rounds(1, 0, LIAR)
    assert ("m0", str(Lie.SUM)) in pump.convicted(0, LIAR)
    assert votes == {(0, 2, 3, 4, 5, 6, 7)}


def test_uploads_that_lead_a_sum_beyond_its_range_cost_no_round() -> None:
    """With a member missing, a quarter of all words are beyond the range."""
    pump = Federation(4, rounds=1)
    pump.round_of = lambda place: Round(0)
    liar = pump.nodes[LIAR]
    liar.machine = LyingMachine(
        liar.machine, faults.Lie(0, LIAR, "overflow"), LIAR, frozenset(), None, float, Random(0)
    )
    chain(pump, lambda s, r, m: s == 3 and is_upload(m))
    pump.finish_round()
    for node in pump.honest(LIAR, 3):
        assert node.rounds[0].outcome == Outcome.FULL
        assert abs(node.adopted[Round(0)]).max() <= pump.masks(0).clip
