"""Whatever a member does to the sessions that it is in, it does not stop the federation."""

import pytest

from p2pfl.core.ids import Round
from p2pfl.core.trace import MemberConvicted, Note
from p2pfl.gossip.group.standstill import Standstill
from p2pfl.gossip.round.enroll import Enroll
from p2pfl.gossip.round.session import Session
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.liar import Way
from p2pfl.simulation.standard import Case, plans_of
from tests.gossip.round import test_late_ready
from tests.gossip.round.test_all_sums import events, outcomes, run


@pytest.fixture(autouse=True)
def liar_never_stands_aside(monkeypatch):
    aside = Standstill.aside
    monkeypatch.setattr(Standstill, "aside", lambda self, terms: None if terms.me == 1 else aside(self, terms))


@pytest.mark.parametrize(("members", "lie"), [(4, "salts"), (4, "few"), (4, "rush"), (5, "few")])
def test_members_get_around_one_whose_sessions_all_fail(monkeypatch, members, lie):
    advance = Session.advance

    def failing(session, *given):
        if session.survivors and 1 in session.enrolled:
            session.give_up()
        return advance(session, *given)

    monkeypatch.setattr(Session, "advance", failing)
    for peer in run(Case(1, "none", None, members, members, 11, masked=True, protection=4), lie):
        assert outcomes(peer)[:11].count("full") >= 5, outcomes(peer)
        assert not events(peer, MemberConvicted)


def test_a_lie_that_nothing_else_stops_costs_few_rounds(monkeypatch):
    monkeypatch.setattr(Enroll, "go_back", lambda _: [])
    monkeypatch.setitem(LIES, "late", Way("", test_late_ready.tell, test_late_ready.Late))
    for peer in run(Case(1, "none", None, 4, 4, 10, masked=True, protection=4), "late"):
        assert [each == "full" for each in outcomes(peer)[:10]] == [False] * 5 + [True] * 5
        assert any("without m1" in note.text for note in events(peer, Note))


@pytest.mark.parametrize("aside", [0, 2])
def test_a_peer_that_alone_sees_a_standstill_costs_no_round(monkeypatch, aside):
    monkeypatch.setattr(Standstill, "aside", lambda _, terms: aside if terms.me == 0 and terms.round < 6 else None)
    for peer in run(Case(1, "none", None, 4, 4, 6, masked=True, protection=4), "salts"):
        assert set(outcomes(peer)) <= {"full", "late"}


def turns(has_sum, rounds, *, was_tried=True):
    plan, standstill, found = plans_of(Case(1, peers=4, rounds=100, protection=4))[0][0], Standstill(), ""
    for terms in (plan.terms(Round(round)) for round in rounds):
        aside = standstill.aside(terms)
        standstill.note(terms, {0, 1, 2, 3} - {aside} if has_sum(terms.round, aside) else (), was_tried=was_tried)
        found += "." if aside is None else str(aside)
    return found


def test_a_member_stands_aside_longer_if_the_standstill_returns():
    assert turns(lambda _, aside: aside == 1, range(31)) == "...30" + "1" * 5 + "..." + "1" * 17 + "."


def test_an_outage_costs_a_member_few_rounds_and_absent_members_none():
    assert turns(lambda round, _: round > 2, range(10)) == "...33333.."
    assert turns(lambda *_: False, range(6), was_tried=False) == "......"
    assert turns(lambda *_: False, [0, 1, 2, 9, 10]) == "....."
