"""A leader cannot leave out a member that is here, and a refused honest leader loses nothing."""

from collections import Counter

import pytest

from p2pfl.core.statements import Advert, Deal, Enrollment, Ready
from p2pfl.gossip.group.suspension import Unready
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.stages.enroll import Enroll
from p2pfl.simulation.lies.enrolling import _Omits, _ProposesFew
from tests.gossip.round.uneven import LIAR, ROUNDS, VICTIM, Group, Seldom
from tests.gossip.tampering import chain, expect_statement, observe, says

masked_or_plain = pytest.mark.parametrize("masked", [True, False], ids=["masked", "plain"])


def outcomes(records):
    return {record.outcome for record in records}


@pytest.fixture(autouse=True)
def _leaders_by_place(monkeypatch):
    """Member 0 is the first leader of every attempt, member 1 the second, and so on."""
    rank = RoundConfig.leader_rank

    def by_place(terms, about, place):
        return bytes([place]) if isinstance(about, int) else rank(terms, about, place)

    monkeypatch.setattr(RoundConfig, "leader_rank", by_place)


@pytest.fixture
def blamed(monkeypatch):
    """By member, how often the honest ones have counted a failed attempt against it."""
    found, note = Counter(), Unready.note

    def noting(self, session):
        found.update((session.failed_attempts or {}) if session.terms.me != LIAR else {})
        return note(self, session)

    monkeypatch.setattr(Unready, "note", noting)
    return found


def leaving_out(victims, kind, attempt=0, joins=True):
    """Return a liar that proposes all but the victims in an attempt, and makes the attempts before it fail."""

    class Lying(kind):
        def _chosen(self, adverted):
            rest = [who for who in adverted if who not in victims]
            is_complete = len(rest) + len(victims) + 1 == len(self.context.terms.group)
            return rest if is_complete and self.attempt >= attempt else []

        def _may_be_refused(self, enrollment):
            return not joins and Enroll._may_be_refused(self, enrollment)

        def _take_deals(self, enrolled, secrets):
            return super()._take_deals(enrolled, secrets) if enrolled.attempt >= attempt else None

    return Lying


# A leader that lies

CHOICES = [(4, 1, (VICTIM,)), (5, 1, (VICTIM,)), (8, 1, (1,)), (8, 1, (VICTIM, 7)), (8, 2, (VICTIM, 7))]


@pytest.mark.sampled
@pytest.mark.long_except("_Omits-0-True-4-1-victims0-masked")
@masked_or_plain
@pytest.mark.parametrize(("members", "colluders", "victims"), CHOICES)
@pytest.mark.parametrize(
    ("kind", "attempt", "joins"),
    [(_Omits, 0, True), (_Omits, 1, True), (_ProposesFew, 0, True), (_ProposesFew, 0, False), (_ProposesFew, 1, False)],
)
def test_a_leader_leaves_out_nobody(blamed, members, colluders, victims, masked, kind, attempt, joins):
    """It adverts last, or proposes while its victims still train."""
    pump = Group(members, masked, dict.fromkeys(victims, 7.0), rounds=2, colluders=colluders)
    pump.let(LIAR, leaving_out(victims, kind, attempt, joins))
    expect_statement(pump, LIAR, Enrollment, lambda said: set(victims).isdisjoint(said.members))
    pump.start()
    records = pump.records(LIAR)
    assert outcomes(records) == {"full"}
    assert records[0].attempt >= attempt
    assert set(blamed) <= {LIAR}


@pytest.mark.long_except("4")
@pytest.mark.parametrize("members", [4, 5, 8])
def test_a_leader_cannot_claim_that_a_member_never_gets_ready(monkeypatch, members):
    monkeypatch.setattr(Unready, "left_out", lambda _, terms: VICTIM if terms.me == LIAR else None)
    pump = Group(members, masked=True)
    expect_statement(pump, LIAR, Enrollment, lambda said: VICTIM not in said.members)
    pump.start()
    records = pump.records()
    assert outcomes(records) == {"full"}
    assert {record.attempt for record in records} == {0}


@pytest.mark.long_except("4-masked")
@masked_or_plain
@pytest.mark.parametrize("members", [4, 8])
def test_a_member_that_missed_a_round_is_not_kept_out_of_the_next_ones(members, masked):
    """Nobody waits for it at first. But its advert shows that it is back, even if it comes too late for a session."""
    pump = Group(members, masked, {VICTIM: 0.5}, rounds=6)
    pump.let(LIAR, leaving_out((VICTIM,), _ProposesFew, joins=False))
    expect_statement(pump, LIAR, Enrollment, lambda said: VICTIM not in said.members and said.round > 0)
    chain(pump, lambda _, __, said: says(said, Advert) and said.round == 0 and said.statement.signer == VICTIM)
    pump.start()
    pump.records(LIAR)
    assert [record.outcome for record in pump.nodes[VICTIM].rounds[:6]] == ["late"] + ["full"] * 5


@pytest.mark.long_except("4-masked")
@masked_or_plain
@pytest.mark.parametrize("members", [4, 5, 8])
def test_a_member_that_is_lured_into_another_session_twice_takes_part_in_the_last_attempt(members, masked):
    """The liar adverts only as it proposes, and closes two links. Behind these, the victim joins the second leader."""
    pump, proposed, cut_off = Group(members, masked, rounds=1), set(), (1, VICTIM)

    def lure(sender, receiver, said):
        if sender == VICTIM and (says(said, Deal) or says(said, Ready)):
            for who in cut_off:
                if frozenset((LIAR, who)) not in pump.links:
                    pump.join(LIAR, who)
        if not (says(said, Advert) or says(said, Enrollment)) or not sender == said.statement.signer == LIAR:
            return False
        attempt, context = said.statement.content.attempt, pump.nodes[LIAR].machine.session._context
        if says(said, Enrollment) and attempt < 2 and attempt not in proposed:
            proposed.add(attempt)
            for who in cut_off:
                pump.part(LIAR, who)
            for send in context.pass_on([context.statements.signed(Advert, attempt)[LIAR]], range(members)):
                pump.transmit(LIAR, pump.names[send.peer], send.message, None)
        return attempt < 2 and (attempt not in proposed or frozenset((LIAR, receiver)) not in pump.links)

    chain(pump, lure)
    pump.start()
    assert {(record.outcome, record.attempt) for record in pump.records(LIAR)} == {("full", 2)}


@pytest.mark.sampled
@pytest.mark.long_except("4-True-masked")
@masked_or_plain
@pytest.mark.parametrize("gets_ready", [True, False])
@pytest.mark.parametrize("members", [4, 5])
def test_a_member_that_asks_seldom_is_shown_the_advert_that_a_liar_hides_from_it(blamed, members, gets_ready, masked):
    """The others give an attempt up before the victim asks for what it lacks."""

    def hide(sender, receiver, said):
        is_hidden = says(said, Advert) and receiver == VICTIM and said.statement.signer == LIAR
        is_unready = says(said, Ready) and not gets_ready and pump.nodes[LIAR].machine.session.attempt < 2
        return sender == LIAR and said.round == 2 and (is_hidden or is_unready)

    pump = Group(members, masked, patience=60.0)
    pump.nodes[VICTIM].machine.session_type = Seldom
    chain(pump, hide)
    pump.start()
    assert outcomes(pump.records(LIAR)) == {"full"}
    assert set(blamed) <= {LIAR}


@pytest.mark.sampled
@pytest.mark.long_except("4-told1-False")
@pytest.mark.parametrize("hides_advert", [False, True])
@pytest.mark.parametrize("told", [(1,), (1, 2, 4)])
@pytest.mark.parametrize("members", [4, 5])
def test_a_member_that_asks_seldom_gets_the_deal_that_a_liar_hides_from_it(blamed, members, told, hides_advert):
    def hide(sender, receiver, said):
        is_hidden = (says(said, Deal) and receiver not in told) or (
            hides_advert and says(said, Advert) and receiver == VICTIM
        )
        return sender == LIAR and said.round == 2 and is_hidden

    pump = Group(members, masked=True, patience=60.0)
    pump.nodes[VICTIM].machine.session_type = Seldom
    chain(pump, hide)
    pump.start()
    assert {(record.outcome, record.attempt) for record in pump.records(LIAR)} == {("full", 0)}
    assert not blamed


# An honest leader that is refused


def overlooking(member):
    """Return an honest stage that does not expect a member, as if that had missed the last round that they shared."""

    class Overlooking(Enroll):
        def propose(self, expected, lagging):
            return super().propose(expected - {member}, lagging)

    return Overlooking


@pytest.mark.sampled
@pytest.mark.long
@masked_or_plain
@pytest.mark.parametrize(("members", "colluders"), [(4, 1), (5, 1), (8, 2)])
@pytest.mark.parametrize("leader", [0, 1])
def test_a_refused_leader_waits_with_the_others_and_joins_them(members, colluders, masked, leader):
    """The member's training takes much longer than all leaders' turns together."""
    pump = Group(members, masked, {VICTIM: 50.0}, patience=60.0, colluders=colluders)
    pump.let(leader, overlooking(VICTIM))
    proposed = set()

    def note(sender, _, said):
        if says(said, Enrollment) and sender == leader and VICTIM not in said.statement.content.members:
            proposed.add(said.round)

    observe(pump, note)
    pump.start()
    records = pump.records()
    assert proposed
    assert outcomes(records) == {"full"}
    assert {record.attempt for record in records} == {0}


@pytest.mark.long_except("masked")
@masked_or_plain
def test_a_refused_leader_is_not_outvoted_if_the_attempt_fails(masked):
    class NotReadyAtFirst(Enroll):
        def _take_deals(self, enrolled, secrets):
            return super()._take_deals(enrolled, secrets) if enrolled.attempt else None

    pump = Group(5, masked, {VICTIM: 5.0}, rounds=1)
    pump.let(0, overlooking(VICTIM))
    pump.let(4, NotReadyAtFirst)
    pump.start()
    assert {(record.outcome, record.attempt) for record in pump.records(4)} == {("full", 1)}


@pytest.mark.sampled
@pytest.mark.long_except("told0-4-1-masked")
@masked_or_plain
@pytest.mark.parametrize(("members", "colluders"), [(4, 1), (5, 1), (8, 1), (8, 2)])
@pytest.mark.parametrize("told", [(1,), (2,), (2, 4, 5, 6, 7)])
def test_an_advert_that_comes_with_the_enrollment_costs_no_round(members, colluders, masked, told):
    """In each attempt, a liar shows its advert to some members just before they get a proposal without it."""

    class Lurking(Enroll):
        def advertise(self):
            return [each for each in super().advertise() if not hasattr(each, "message")]

    pump, shown = Group(members, masked, rounds=2, colluders=colluders), set()
    pump.let(VICTIM, Lurking)

    def lurk(sender, receiver, said):
        session = pump.nodes[VICTIM].machine.session
        if says(said, Enrollment) and receiver in told and session is not None and session.terms.round == said.round:
            adverts = session._context.statements.signed(Advert, said.statement.content.attempt)
            if VICTIM in adverts and (adverts[VICTIM].body, receiver) not in shown:
                shown.add((adverts[VICTIM].body, receiver))
                (send,) = session._context.pass_on([adverts[VICTIM]], [receiver])
                pump.transmit(VICTIM, receiver, send.message, None)
        is_hidden = sender == VICTIM and says(said, Advert) and (said.statement.body, receiver) not in shown
        return is_hidden or (sender == VICTIM and says(said, Enrollment))

    chain(pump, lurk)
    pump.start()
    assert outcomes(pump.records(VICTIM)) == {"full"}
    assert shown


def test_a_leader_of_three_is_not_blamed_for_waiting_for_a_liar(blamed):
    """The liar shows its deal only to the third member, so the leader never joins."""
    pump, liar = Group(4, masked=True, rounds=1), 2
    first = set()

    def hide(_, receiver, said):
        if says(said, Deal) and not first:
            first.add(said.statement.content.session)
        is_first = says(said, Deal) and said.statement.content.session in first
        return is_first and said.statement.signer == liar and receiver == 0

    chain(pump, hide)
    pump.start()
    pump.kill(VICTIM)
    assert {(record.outcome, record.attempt) for record in pump.records(VICTIM)} == {("full", 1)}
    assert not blamed


# What it costs


@pytest.mark.sampled
@pytest.mark.long_except("dead0-4-1-masked")
@masked_or_plain
@pytest.mark.parametrize(("members", "colluders"), [(4, 1), (8, 2)])
@pytest.mark.parametrize("dead", [(), (VICTIM,)])
def test_nobody_waits_for_a_member_without_a_link(members, colluders, masked, dead):
    pump = Group(members, masked, colluders=colluders)
    pump.start()
    for place in dead:
        pump.kill(place)
    assert outcomes(pump.records(*dead)) == {"full"}
    assert pump.now == ROUNDS * 1.0, "the time for training"
