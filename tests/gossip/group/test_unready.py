"""A member that keeps sessions from beginning is left out for a while, and nobody has to agree on that."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from p2pfl.core.ids import Round
from p2pfl.core.statements import Advert, Deal, Enrollment, Ready
from p2pfl.core.trace import MemberConvicted, Note
from p2pfl.core.wire import StatementMessage
from p2pfl.gossip.group.suspension import Unready
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.simulation.case_plans import plans_of
from p2pfl.simulation.faults import Lie, Schedule
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.liar import Way, each_message, each_own
from p2pfl.simulation.standard import Case, standard_network
from tests.gossip.group.unready import LIAR, forget_as_liar
from tests.gossip.round.simulated import events, outcomes, run
from tests.simulation.told import run_told


@pytest.fixture
def failed(monkeypatch):
    """By member, the rounds in which it has given up an attempt to enroll."""
    found, note = {}, Unready.note

    def noting(self, session):
        found.setdefault(session.terms.me, []).extend([session.terms.round] if session.attempt else [])
        return note(self, session)

    monkeypatch.setattr(Unready, "note", noting)
    forget_as_liar(monkeypatch)
    return found


def keep_deals(liar, sent):
    return each_own(liar, sent, lambda said: None if isinstance(said, Deal | Ready) else said)


@pytest.mark.long
@pytest.mark.parametrize("lie", ["idle", "odd", "no deals"])
def test_a_member_that_never_gets_ready_delays_ever_fewer_rounds(monkeypatch, failed, lie):
    monkeypatch.setitem(LIES, "no deals", Way("", keep_deals, LIES["idle"].session))
    for peer in run(Case(1, "none", None, 4, 4, 24, release="0.3.0"), lie):
        assert outcomes(peer)[:24] == ["full"] * 24
        assert not events(peer, MemberConvicted)
        assert any("m1 did not get ready" in note.text for note in events(peer, Note))
    assert failed[0] == [0, 5, 22]


def test_a_member_adopts_the_averages_after_a_bad_round_and_returns(monkeypatch):
    idle = LIES["idle"].session

    def session(terms, *given):
        return (idle if terms.round == 0 else AggregationRound)(terms, *given)

    monkeypatch.setitem(LIES, "once", Way("", session=session))
    faults = Schedule((Lie(0.0, LIAR, "once", ()),))
    network = standard_network(Case(1, "none", faults, 4, 4, 8, release="0.3.0"))
    network.run(1000)
    assert outcomes(network.peers[LIAR])[:8] == ["late"] * 5 + ["full"] * 3


@pytest.mark.sampled
@pytest.mark.long
@pytest.mark.parametrize(("members", "remember"), [(4, {0}), (4, {0, 2}), (8, {0, 2, 3})])
@pytest.mark.parametrize("lie", ["salts", "idle", "no deals"])
def test_peers_that_remember_differently_lose_no_round(monkeypatch, members, remember, lie):
    monkeypatch.setitem(LIES, "no deals", Way("", keep_deals, LIES["idle"].session))
    monkeypatch.setattr(Unready, "left_out", lambda _, terms: LIAR if terms.me in remember else None)
    for peer in run(Case(1, "none", None, members, members, 8, release="0.3.0"), lie):
        assert outcomes(peer)[:8] == ["full"] * 8


def test_a_leader_may_leave_out_a_member_that_another_one_remembers_too(monkeypatch, failed):
    """The liar lets its turn as the first leader pass. The second one remembers it, and so does one other member."""

    def keep_turn(liar, sent):
        return each_own(liar, sent, lambda said: said if isinstance(said, Advert) else None)

    monkeypatch.setattr(RoundConfig, "leader_rank", lambda _, __, place: bytes([place != LIAR, place]))
    monkeypatch.setattr(Unready, "left_out", lambda _, terms: LIAR if terms.me in (0, 3) else None)
    monkeypatch.setitem(LIES, "no turn", Way("", keep_turn, LIES["idle"].session))
    for peer in run(Case(1, "none", None, 4, 4, 6, release="0.3.0"), "no turn"):
        assert outcomes(peer)[:6] == ["full"] * 6
    assert not failed[0]


@pytest.mark.long
def test_a_leader_that_tells_one_member_another_enrollment_does_not_get_it_left_out(monkeypatch):
    """Member 0 holds an enrollment without itself, so it does not ask for the one in which the others await it."""

    def without_first(said):
        is_named = isinstance(said, Enrollment) and 0 in said.members
        return replace(said, members=said.members[1:], adverts=said.adverts[1:]) if is_named else said

    forget_as_liar(monkeypatch)
    monkeypatch.setitem(LIES, "two enrollments", Way("", lambda liar, sent: each_own(liar, sent, without_first)))
    faults = Schedule((Lie(0.0, LIAR, "two enrollments", (0,)),))
    network = run_told(Case(1, "none", faults, 4, 4, 16, release="0.3.0"), 1000)
    assert outcomes(network.peers[0])[:16] == ["full"] * 16


@pytest.mark.long
def test_a_center_that_makes_a_leaf_look_silent_loses_only_its_own_star(monkeypatch, failed):
    def hide(liar, sent):
        def change(effect):
            said = effect.message
            is_ready = isinstance(said, StatementMessage) and isinstance(said.statement.content, Ready)
            is_center = liar.session is not None and liar.session.terms.center == LIAR
            return [] if is_ready and is_center and said.statement.signer != LIAR else [effect]

        return each_message(sent, change)

    class Stays(AggregationRound):
        def _run_stages(self):
            if self.terms.center != LIAR:
                return super()._run_stages()
            self._enroll.began = None
            self._enroll._go_to_later_attempt()
            return []

    monkeypatch.setitem(LIES, "hide", Way("", hide, Stays))
    honest = run(Case(1, "none", None, 8, 4, 20, topology="ring", release="0.3.0"), "hide")
    notes = [note.text for peer in honest for note in events(peer, Note) if "did not get ready" in note.text]
    assert notes
    assert all("the star of m1" in text for text in notes)
    assert 13 not in failed[0]


def pauses(script):
    """Return in which rounds the liar is left out. It fails a round's attempts (digit), or the sum is void (v)."""
    terms, unready, found = plans_of(Case(1, peers=4, release="0.3.0"))[0][0].terms(Round(0)), Unready(), ""
    for step in script:
        out = unready.left_out(terms)
        failed = {LIAR: int(step)} if step.isdigit() and out is None else {}
        enrolled = set(terms.group) - {out}
        ended = {"spent": True, "is_released": step != "v", "enrolled": enrolled, "failed_attempts": failed}
        unready.note(SimpleNamespace(terms=terms, **ended))
        found += "." if out is None else "x"
    return found


def test_pauses_grow_up_to_a_limit():
    assert [len(each) for each in pauses("1" * 99).split(".")] == [0, 0, 4, 8, 16, 32, 32, 0]


def test_rare_failures_cost_nothing_and_a_void_sum_ends_a_suspension():
    assert pauses("1...." * 20) == "." * 100
    assert pauses("2.v...") == ".xx..."
