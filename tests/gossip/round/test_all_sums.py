"""Nobody adopts a false sum without masks, of a star's center, or after training.

The simulated network raises an error if anybody adopts what the uploads do not give.
"""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.statements import Adopted, Commitments, Products, Recount, Reveal
from p2pfl.core.trace import MemberConvicted
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE, Metrics
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.chunk_format import Format
from p2pfl.gossip.round.chunks import averaged, cut
from p2pfl.gossip.round.plain_sum import add_up_to, multiply
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.simulation.chance import stream
from p2pfl.simulation.faults import Crash, Lie, Schedule
from p2pfl.simulation.generations import NEWEST
from p2pfl.simulation.invariants import InvariantViolated
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies import summing
from p2pfl.simulation.lies.liar import Way, each_own
from p2pfl.simulation.standard import Case, standard_network
from tests.gossip.round.simulated import STAR, events, outcomes, run, try_lie
from tests.simulation.told import TOLD_IN_A_GROUP, in_turn

PLAIN = Case(4, "none", None, 4, 4, 2, masked=False, release="0.3.0")
END = Case(4, "none", None, 6, 3, 1, release="0.3.0")


# Without masks


def passes(values, change=lambda result: None, key=b""):
    form = Format(values.shape[1], 1, None, 1)
    uploads = [cut(row, 1, 0, WEIGHT_ONE >> who, Metrics(0.3, 7)) for who, row in enumerate(values)]
    result = averaged(uploads)
    change(result)
    checksums = [multiply(form, 0, len(uploads), key, result, each, None) for each in uploads]
    return add_up_to([each[0] for each in checksums], checksums[0][2])


@pytest.mark.parametrize("size", [1, 511, 512, 16384, 16385, 40000])
@pytest.mark.parametrize("scale", [1.0, 1e20])
def test_checksums_accept_rounding_and_find_a_small_error_anywhere(size, scale):
    values = (scale * np.random.default_rng(size).normal(size=(4, size))).astype(np.float32)
    assert all(passes(values, key=bytes([key])) for key in range(5))
    for place in (4, 4 + size // 2, -1):
        assert not passes(values, lambda result, at=place: np.add.at(result, at, 1e-4 * scale * size**0.5))


@pytest.mark.parametrize(("place", "value"), [(3, 1 + 2.0**-23), (5, np.inf), (5, np.nan)])
def test_a_result_that_nobody_could_adopt_does_not_pass(place, value):
    assert not passes(np.ones((4, 1000), np.float32), lambda result: result.put(place, value))


@pytest.mark.parametrize("lie", ["falsify", "hush", "wreck", "overwrite"])
def test_who_signs_a_false_sum_without_masks_is_excluded(lie):
    for peer in run(PLAIN, lie):
        assert outcomes(peer) == ["full"] * 3
        assert [(each.member, each.lie) for each in events(peer, MemberConvicted)] == [("m1", "signed a false sum")]


def test_the_signer_shows_uploads_that_their_sender_does_not_send_again():
    for peer in run(PLAIN, "obstruct"):
        assert outcomes(peer) == ["full"] * 3


# Stars


@pytest.mark.parametrize("lie", ["cover", "hoard", "hush"])
def test_nobody_adopts_a_center_s_false_sum(lie):
    assert {outcomes(peer)[0] for peer in run(STAR, lie)} == {"void"}


def test_without_the_witness_a_center_s_false_sum_is_adopted(monkeypatch):
    monkeypatch.setattr(GroupPlan, "checks_all", False)
    with pytest.raises(InvariantViolated, match="that nobody computed"):
        run(STAR, "cover")


@pytest.mark.parametrize("lie", ["falsify", "cover", "hush", "wreck"])
def test_a_center_whose_uploads_do_not_add_up_is_excluded(lie):
    for peer in run(STAR, lie):
        assert [(each.member, each.lie) for each in events(peer, MemberConvicted)] == [("m1", "signed a false sum")]
        assert outcomes(peer)[1] == "full"


@pytest.mark.long
def test_the_proof_against_a_center_reaches_members_outside_its_star():
    for peer in run(replace(STAR, peers=9, topology="torus", rounds=14), "cover"):
        assert [each.member for each in events(peer, MemberConvicted)] == ["m1"]


@pytest.mark.sampled
@pytest.mark.long_except("32-accuse")
@pytest.mark.parametrize("lie", ["accuse", "deny", "frame", "obstruct"])
@pytest.mark.parametrize("bits", [32, 16])
def test_a_leaf_that_hinders_the_check_costs_no_round(lie, bits):
    for peer in run(replace(STAR, rounds=5, bits=bits), lie):
        assert outcomes(peer)[1:5] == ["full"] * 4
        assert not events(peer, MemberConvicted)


def test_a_leaf_that_tells_only_the_center_its_true_checksums_is_excluded(monkeypatch):
    def tell(liar, sent):
        told = summing.tell_other_checksums(liar, sent)
        return each_own(liar, told, lambda said: None if isinstance(said, Adopted | Recount) else said)

    monkeypatch.setitem(LIES, "two-faced", Way("", tell))
    faults = Schedule((Lie(0.0, 1, "two-faced", (0, 2, 3, 4)),))  # Member 5 is the center.
    network = standard_network(replace(STAR, peers=6, faults=faults))
    network.run(1000)
    assert [(each.member, each.round) for each in events(network.peers[0], MemberConvicted)] == [("m1", 0)]


def test_checksums_count_that_come_in_time_only_for_the_center(monkeypatch):
    take = AggregationRound.take_statement

    def take_late(session, statement, now):
        is_late = isinstance(statement.content, Products) and statement.signer == 1 and session.terms.me != 5
        return (
            False
            if is_late and not (session._stages and session._stages.summation.recount)
            else take(session, statement, now)
        )

    def tell(liar, sent):
        return each_own(liar, sent, lambda said: None if isinstance(said, Adopted) else said)

    monkeypatch.setattr(AggregationRound, "take_statement", take_late)
    monkeypatch.setitem(LIES, "late", Way("", tell))
    assert {outcomes(peer)[0] for peer in run(replace(STAR, peers=6, rounds=1), "late")} == {"full"}


def test_no_leaf_takes_its_mask_off_before_the_center_has_committed_to_its_upload(monkeypatch):
    revealed = set()

    def tell(liar, sent):
        if liar.session is not None and liar.session.terms.round == 0:
            revealed.update(liar.session._context.statements.of(Reveal, liar.session.id))
        return each_own(liar, sent, lambda said: None if isinstance(said, Commitments) else said)

    monkeypatch.setitem(LIES, "uncommitted", Way("", tell))
    run(replace(STAR, rounds=1), "uncommitted")
    assert revealed == {1}


@pytest.mark.long
@pytest.mark.parametrize("lie", ["hush", "obstruct"])
def test_centers_get_around_a_leaf_that_hinders_the_check(lie):
    late = outcomes(run(replace(STAR, seed=1, rounds=50), lie)[0])[30:50]
    assert late.count("full") >= 9, late


# After training


@pytest.fixture
def apart(monkeypatch):
    """Let members end their training with the averages of different groups."""
    monkeypatch.setattr(GroupPlan, "_ends_together", lambda *_: False)


class WithFalseBase(AggregationRound):
    def trained(self, vector, *rest):
        super().trained(np.full_like(vector, 1e6) if self.terms.after_training else vector, *rest)


def only_at_the_end(tell):
    return Way("", lambda liar, sent: tell(liar, sent) if liar.session and liar.session.terms.after_training else sent)


@pytest.mark.long_except("base")
@pytest.mark.parametrize(
    "way",
    [Way("", session=WithFalseBase), *map(only_at_the_end, (summing.overwrite, summing.abandon, summing.obstruct))],
    ids=["base", "overwrite", "abandon", "obstruct"],
)
def test_members_with_different_bases_end_with_a_median_of_them(apart, monkeypatch, way):
    monkeypatch.setitem(LIES, "last", way)
    honest = run(END, "last")
    bases, last = np.stack([peer.adopted[0][1] for peer in honest]), honest[0].adopted[-1][1]
    assert np.ptp(bases, axis=0).min() > 0.1
    assert np.array_equal(last, np.clip(last, bases.min(axis=0), bases.max(axis=0)))
    assert {peer.adopted[-1][1].tobytes() for peer in honest} == {last.tobytes()}


def is_told_and_harmless(case, lie):
    """Of six members, four honest ones are left, which are the quorum."""
    dies = Crash(stream(0, lie).uniform(1.5, 3.0), 4, None)
    honest, is_told = try_lie(replace(case, seed=1, peers=6, release=NEWEST), lie, dies)
    assert all(peer.finished for peer in honest)
    if case is not STAR:
        assert len({peer.adopted[-1][1].tobytes() for peer in honest}) == 1
    return is_told


def verify_told(lie, is_told):
    if not is_told and lie in TOLD_IN_A_GROUP:
        pytest.skip("the lie needs another role or moment; simulation/test_lies.py tells it")
    assert is_told


@pytest.mark.long
@pytest.mark.parametrize("lie", LIES)
def test_every_lie_beside_a_death(apart, lie):
    verify_told(lie, any(is_told_and_harmless(case, lie) for case in in_turn([PLAIN, STAR, END], lie)))


@pytest.mark.long
@pytest.mark.sweep
@pytest.mark.parametrize("lie", LIES)
def test_every_lie_in_every_kind_of_sum(apart, lie):
    verify_told(lie, sum(is_told_and_harmless(case, lie) for case in (PLAIN, STAR, END)))
