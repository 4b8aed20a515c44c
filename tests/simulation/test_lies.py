"""Every lie and every role, beside a death: no honest member is harmed, and no average leaves its bounds.

A failure names its case with the command that tells it: p2pfl replay --seed S --matrix N --lie L --role R.
"""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.core.errors import RemoteError, RoundFailed
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Disconnect, Effect, Emit, Finish, Persist, Started
from p2pfl.core.statements import Enrollment, Proposal
from p2pfl.core.trace import MemberConvicted, Refused, RoundEnded
from p2pfl.core.upload_log import Checkpoint, Uploading
from p2pfl.simulation.case_plans import charter_of
from p2pfl.simulation.chance import stream
from p2pfl.simulation.distance import NearHonestMean
from p2pfl.simulation.faults import Lie, Schedule
from p2pfl.simulation.generations import RELEASES
from p2pfl.simulation.invariants import Check, HonestUnharmed, InvariantViolated, LeastSizes, Step
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies import salts
from p2pfl.simulation.matrix import LIARS_OUTCOMES, LIARS_ROLES, draw_lie, matrix_network
from p2pfl.simulation.matrix.outcomes import integer_average
from p2pfl.simulation.promise import Promise
from p2pfl.simulation.soak import PATIENCE
from p2pfl.simulation.standard import Case, standard_network
from tests.gossip.tampering import says
from tests.simulation.told import TOLD_IN_A_GROUP, Transcript, in_turn, is_told, is_told_and_harmless


@pytest.mark.long_except("falsify", "omit", "share")
@pytest.mark.parametrize("lie", TOLD_IN_A_GROUP)
def test_a_lie_beside_a_death_harms_nobody(lie: str) -> None:
    """Roles and seeds take turns, until the lie has a chance. `make matrix` has each lie by each role."""
    turns = enumerate(in_turn(LIARS_ROLES, lie) * 6, start=1)
    assert any(is_told_and_harmless(draw_lie(seed, 4, lie, role)) for seed, role in turns)


@pytest.mark.long
@pytest.mark.parametrize(
    ("role", "lie"), list(zip(LIARS_ROLES, ("omit", "dodge", "two sets", "rival", "hoard"), strict=True))
)
def test_each_role_lies_among_eight(role: str, lie: str) -> None:
    assert any(is_told_and_harmless(draw_lie(seed, 8, lie, role)) for seed in range(5))


@pytest.mark.sampled
@pytest.mark.long
@pytest.mark.parametrize("role", LIARS_ROLES)
@pytest.mark.parametrize("lie", ["few", "select"])
def test_a_proposal_of_a_few_among_eight_harms_nobody(lie: str, role: str) -> None:
    transcript = Transcript()
    matrix_network(draw_lie(0, 8, lie, role), checks=[transcript])[1].run()
    sent = [message for _, message, *_ in transcript.sent]
    if lie == "few":
        assert any(says(each, Enrollment) and len(each.statement.content.members) == 5 for each in sent)
    else:
        assert any(says(each, Proposal) and len(each.statement.content.survivors) == 3 for each in sent)


@pytest.mark.long
@pytest.mark.sweep
@pytest.mark.parametrize("lie", TOLD_IN_A_GROUP)
def test_each_lie_is_told_among_eight(lie: str) -> None:
    """`make matrix` judges such cases, and would also pass those in which nobody lies."""
    turns = enumerate(in_turn(LIARS_ROLES, lie) * 6)
    plans = [draw_lie(seed, 8, lie, role) for seed, role in turns]
    if lie == "more":  # It needs an upload that is lost, and the time until that is given up.
        assert any(is_told(plan, seconds=30.0) for plan in plans if plan.strikes[0].stage == "Uploading")
    else:
        assert any(is_told(plan, seconds=4.0) for plan in plans)


@pytest.mark.long_except("omit-0.3.0", "omit-0.5.0", "falsify-0.3.0")
@pytest.mark.parametrize("release", RELEASES[:-1])
@pytest.mark.parametrize("lie", ["falsify", "omit", "share"])
def test_a_lie_harms_nobody_under_older_terms(lie: str, release: str) -> None:
    assert any(is_told_and_harmless(draw_lie(1, 4, lie, role, release)) for role in in_turn(LIARS_ROLES, lie))


def test_a_lie_that_changes_no_message_does_not_count_as_told() -> None:
    assert not is_told_and_harmless(draw_lie(1, 4, "overwrite", "last"))


@pytest.mark.long
@pytest.mark.parametrize(("lie", "role"), [("header", "deputy"), ("falsify", "deputy"), ("dodge", "enroller")])
def test_an_exclusion_beside_a_death_costs_no_sum_of_the_others(lie: str, role: str) -> None:
    _, judge = matrix_network(draw_lie(0, 8, lie, role, "0.3.0"))
    judge.run()
    assert judge.witness.convictions
    judge.witness.convictions.clear()  # They would excuse the loss of any chunk.
    judge.verify()


@pytest.mark.long
@pytest.mark.parametrize(
    ("seed", "lie", "role", "delayed"),
    [(0, "hush", "deputy", None), (1, "products", "proposer", 5), (1, "products", "charge", None)],
)
def test_a_conviction_beside_a_death_can_cost_chunks_but_brings_no_false_value(seed, lie, role, delayed):
    network, judge = matrix_network(draw_lie(seed, 8, lie, role, "0.3.0"))
    judge.run()
    for place in judge.spared:
        (record, model), *later = judge.witness.records[place]
        session = bytes.fromhex(record.evidence)
        right = integer_average([judge.witness.contributions[session, each] for each in range(8)], 8)
        assert np.all((model == right) | (model == 0))  # The first model is zero.
        full = [record.round for record, _ in later if record.outcome == "full"]
        assert full == ([3] if place == delayed else [1, 2, 3])
    assert {each.member for each in judge.witness.convictions} == {peer.name for peer in network.peers if peer.lying}

    judge.witness.convictions.clear()
    with pytest.raises(InvariantViolated, match=r"is not the survivors' sum|round 0 is void"):
        judge.verify()


FOUND = {
    "keys": (Refused, "key"),
    "share": (MemberConvicted, "dealt wrong shares"),
    "shares": (MemberConvicted, "dealt shares that give no secret"),
    "slander": (MemberConvicted, "complained about correct shares"),
    "header": (MemberConvicted, "uploaded an impossible header"),
    "falsify": (MemberConvicted, "signed a false sum"),
    "hoard": (MemberConvicted, "signed a false sum"),
    "cover": (MemberConvicted, "signed a false sum"),
    "hush": (MemberConvicted, "signed a false sum"),
    "dodge": (MemberConvicted, "signed a false sum"),
    "wreck": (MemberConvicted, "signed a false sum"),
    "double": (MemberConvicted, "signed two statements"),
    "products": (MemberConvicted, "signed two statements"),
}
"""What honest members find if somebody tells these lies: the event, and words in it."""


@pytest.mark.parametrize("lie", FOUND)
def test_a_lie_that_can_be_found_is_found(lie: str) -> None:
    kind, words = FOUND[lie]
    network, judge = matrix_network(replace(draw_lie(2, 4, lie, "last"), strikes=()))
    judge.run()
    liar = network.peers[3]
    for peer in network.peers[:3]:
        told = [event for _, event in peer.events if isinstance(event, kind) and words in str(event)]
        assert told, f"{peer.name} found nothing"
        assert all(liar.name in str(event) or liar.peer in str(event) for event in told)


def test_values_at_the_clip_move_the_average_no_farther_than_honest_members_could() -> None:
    """Without a limit on updates they lead the model away at once."""
    farthest = {}
    for clip_norm in (0.0, 1.0):
        case = Case(1, "none", Schedule((Lie(0.0, 3, "clip"),)), 4, 4, 3, clip_norm=clip_norm, release="0.3.0")
        network = standard_network(case)
        network.run(PATIENCE)
        models = [peer.adopted[-1][1] for peer in network.peers[:3]]
        assert len({model.tobytes() for model in models}) == 1
        farthest[clip_norm] = float(np.linalg.norm(models[0]))
    assert farthest[0.0] > 100
    assert farthest[1.0] <= 3 * min(2, 4 / 3) * 1.01, "R = t C min((t + 1) / 2, N f) with t = 3 and f = 1 / 3"


# The charter


def test_nobody_who_signs_last_chooses_the_groups() -> None:
    charter = charter_of(Case(1, peers=8, group=4, rounds=12, release="0.3.0"))
    liar, victim = charter.roster()[:2]
    draw = stream(1, "salts")
    drawn = salts.with_salts(charter, draw)
    wanted = salts.rigged_charter(drawn, liar, victim, draw)
    assert salts.meetings(wanted, liar, victim) >= 8 > salts.meetings(drawn, liar, victim), "it would pay"
    signers = [salts.Signer() for _ in range(7)]
    assert salts.charter_after_attack(drawn, liar, victim, signers, draw) is drawn


# Planted faults are found


def peer(place: int = 0, **says: object) -> SimpleNamespace:
    known = {"suspects": list, "weight": lambda: 1 << 16, "contribution": lambda: None, "changed_from": lambda: None}
    return SimpleNamespace(place=place, name=f"m{place}", lying=False, **(known | says))


def see(check: Check, *effects: Effect, by: SimpleNamespace | None = None) -> None:
    check.step(Step(by or peer(), Started(), effects))


def ended(outcome: str, enrolled: int, heard: tuple[int, ...], round: int = 0, settling: bool = False) -> Emit:
    names = tuple(f"m{place}" for place in range(enrolled))
    others = tuple(f"m{place}" for place in heard)
    return Emit(
        RoundEnded(round, 1.0, others, {}, None, 0.0, settling, outcome=outcome, enrolled=names, evidence="00" * 32)
    )


def test_who_accuses_excludes_or_ends_an_honest_member_is_found() -> None:
    roster = tuple(map(PeerId, "abcd"))
    check = HonestUnharmed(roster, liars=[3])
    see(check, Disconnect(PeerId("d"), RemoteError("lied")), Finish(RoundFailed("no member answered within 3 s")))
    with pytest.raises(InvariantViolated, match="m0 accuses b"):
        see(check, Disconnect(PeerId("b"), RemoteError("lied")))
    with pytest.raises(InvariantViolated, match="m0 ends"):
        see(check, Finish(RoundFailed("the other members have excluded this peer")))
    with pytest.raises(InvariantViolated, match="excludes m2 from round 5"):
        see(check, ended("full", 4, (1, 2, 3)), by=peer(suspects=lambda: [(Round(5), 2)]))


@pytest.mark.parametrize(
    ("outcome", "enrolled", "heard", "says"),
    [
        ("void", 2, (), "a session of 2 members; 3 are needed"),
        ("full", 8, (1, 2, 3, 4), "a sum of 5 of 8 members; 6 are needed"),
        ("late", 4, (1, 2), "a sum of 2 of 4 members; 3 are needed"),
    ],
)
def test_a_session_or_sum_that_is_too_small_is_found(
    outcome: str, enrolled: int, heard: tuple[int, ...], says: str
) -> None:
    check = LeastSizes(3)
    see(check, ended("full", 8, (1, 2, 3, 4, 5)), ended("void", 3, ()))
    with pytest.raises(InvariantViolated, match=says):
        see(check, ended(outcome, enrolled, heard))


def adopt(check: Check, average: float, *, honest: int, settling: bool = False) -> None:
    """Let members 0, 1, ... contribute their numbers to a sum of four, and member 0 adopt an average."""
    for place in range(honest):
        vector = np.full(4, place, np.float32)
        by = peer(place, contribution=lambda vector=vector: vector)
        see(check, Persist("", Uploading(Round(0), bytes(32))), by=by)
    base = np.full(4, average, np.float32)
    see(check, Persist("", Checkpoint(Round(1), base, None)), ended("full", 4, (1, 2, 3), settling=settling))


@pytest.mark.parametrize(
    ("right", "wrong", "honest", "settling", "limits"),
    [
        (1.5, 1.6, 4, False, {}),  # all are honest: their mean
        (63.0, 65.0, 3, False, {}),  # the clip
        (0.49, 0.6, 3, False, {"clip_norm": 1.0}),  # R = 1 in round 0, for a vector of four equal values
    ],
)
def test_an_average_that_is_too_far_from_the_honest_members_mean_is_found(
    right: float, wrong: float, honest: int, settling: bool, limits: dict[str, float]
) -> None:
    promise = replace(Promise(np.zeros(4, np.float32), 4, 3, clip=64.0, change_clip=2.0, least_sum=3), **limits)
    adopt(NearHonestMean(promise), right, honest=honest, settling=settling)
    with pytest.raises(InvariantViolated, match="m0 adopts in round 0"):
        adopt(NearHonestMean(promise), wrong, honest=honest, settling=settling)


def test_each_lie_has_words_for_people() -> None:
    assert set(LIARS_OUTCOMES) == set(LIES)
    assert all(way.does and not way.does.endswith(".") for way in LIES.values())
