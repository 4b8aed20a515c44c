"""What comes late, from the disk, from workers or from members outside, changes no session."""

import numpy as np
import pytest

from p2pfl.core.ids import Round
from p2pfl.core.machine import Compute, Persist, WorkKey
from p2pfl.core.statements import (
    Advert,
    Enrollment,
    Ready,
    Statement,
    Vote,
)
from p2pfl.gossip.round.deadlines import RttEstimator
from p2pfl.gossip.round.enrolled import NO_SESSION, session_id
from p2pfl.gossip.round.release_proof import verified_release
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.session import AggregationRound
from tests.gossip.tampering import signed
from tests.pump import FastKeyring, GroupPump

EVERYBODY = frozenset(range(1, 5))


def session_of_five() -> AggregationRound:
    """Return the session of member 0 in a group of five that bears one colluder."""
    pump = GroupPump(5)
    terms: RoundConfig = pump.plan(0).terms(Round(0))
    assert terms.group == (0, 1, 2, 3, 4)
    return AggregationRound(terms, FastKeyring(0), RttEstimator(0.25, 1.0), 0.0)


def enrollment(terms: RoundConfig, attempt: int, adverts: dict[int, Statement]) -> Enrollment:
    members = tuple(sorted(adverts))
    return Enrollment(terms.round, attempt, members, tuple(adverts[who].digest() for who in members))


def begin(session: AggregationRound) -> bytes:
    """Let all five begin a session, as member 0 sees it; return the session's 32 bytes."""
    terms, round = session.terms, session.terms.round
    session.trained(np.ones(terms.parameters, np.float32), 0.0)
    session.advance(0.0, EVERYBODY)
    adverts = {who: signed(who, Advert(round, 0, 0.0)) for who in terms.group}
    for who in EVERYBODY:
        session.take_statement(adverts[who], 0.0)
    plan = enrollment(terms, 0, adverts)
    leader = min(terms.group, key=lambda who: terms.leader_rank(0, who))
    session.take_statement(signed(leader or 1, plan), 0.0)
    identity = session_id(terms, plan)
    for who in EVERYBODY:
        session.take_statement(signed(who, Ready(round, identity)), 0.0)
    return identity


def certify_another(session: AggregationRound, now: float) -> bytes:
    """Tell member 0 of a session of the other four that they certified."""
    terms, round = session.terms, session.terms.round
    adverts = {who: signed(who, Advert(round, 1, 0.0)) for who in EVERYBODY}
    plan = enrollment(terms, 1, adverts)
    identity = session_id(terms, plan)
    for statement in (signed(1, plan), *(signed(who, Vote(round, identity, plan.members)) for who in EVERYBODY)):
        session.take_statement(statement, now)
    return identity


def wait_for_a_certificate(session: AggregationRound) -> float:
    """Let time pass until member 0 is about to give up its own session's certificate; return when it would."""
    twin, times = session_of_five(), [0.0]
    begin(twin)
    while twin.outcome is None:
        twin.advance(times[-1], EVERYBODY)
        assert twin.wakes_at is not None
        times.append(twin.wakes_at)
    for now in times[:-2]:
        session.advance(now, EVERYBODY)
    return times[-2]


@pytest.mark.parametrize("late", ["uploading", "cut"])
def test_what_a_slow_disk_or_core_lets_through_late_goes_into_no_other_session(late: str) -> None:
    session = session_of_five()
    begin(session)
    assert [each for each in session.advance(0.0, EVERYBODY) if isinstance(each, Persist)]
    result: object = None
    if late == "cut":
        (compute,) = session.persisted(WorkKey("uploading", Round(0)))
        assert isinstance(compute, Compute)
        result = compute.work()
    now = wait_for_a_certificate(session)
    other = certify_another(session, now)
    session.advance(now, EVERYBODY)
    assert session.id == other
    assert session.enrolled == (1, 2, 3, 4)
    effects = (
        session.computed(WorkKey("cut", Round(0), 1), result)
        if late == "cut"
        else session.persisted(WorkKey("uploading", Round(0)))
    )
    assert not effects
    assert session.spent


def test_a_vote_of_one_who_is_no_member_of_a_session_spoils_no_proof() -> None:
    pump = GroupPump(5, rounds=2)
    pump.slow = {4}
    pump.start()

    pump.run(until=lambda: pump.nodes[0].machine.session is not None)
    session = pump.nodes[0].machine.session
    assert session is not None

    def meddle() -> bool:
        if session.survivors is not None and session.id != NO_SESSION and not pump.nodes[0].rounds:
            session.take_statement(signed(4, Vote(Round(0), session.id, session.survivors)), pump.now)
        return bool(pump.nodes[0].rounds)

    pump.run(until=meddle)
    assert session.survivors is not None
    assert session.holds(signed(4, Vote(Round(0), session.id, session.survivors)))
    released = verified_release(pump.plan(0).all_terms(Round(0)), FastKeyring(1), session.output.proof())
    assert released.session == session.id


def test_an_advert_for_an_attempt_that_never_was_is_no_sign_of_taking_part() -> None:
    """Else one that always comes too late is waited for in every round."""
    session = session_of_five()
    session.take_statement(signed(1, Advert(session.terms.round, 2, 0.0)), 0.0)
    session.take_statement(signed(2, Advert(session.terms.round, 0, 0.0)), 0.0)
    assert (session.took_part(1), session.took_part(2)) == (False, True)
