"""No liar holds most members in one round or attempt to enroll, while a few that it has chosen sum in the next one."""

from dataclasses import replace

import pytest

from p2pfl.core.machine import Send
from p2pfl.core.statements import Advert, Commitments, Enrollment, Ready
from p2pfl.core.terms import Deadlines
from p2pfl.core.trace import RoundEnded
from p2pfl.core.wire import Ping
from p2pfl.gossip.group.suspension import Standstill
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.gossip.round.stages.enroll import Enroll
from p2pfl.simulation import case_plans
from p2pfl.simulation.faults import Lie, Schedule
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.liar import Way, each_message, each_own
from p2pfl.simulation.lies.summing import abandon
from p2pfl.simulation.standard import Case
from tests.gossip.round.simulated import events, run
from tests.simulation.told import run_told

CHOSEN = 2, 3


class ReadyLater(Enroll):
    def _take_deals(self, enrolled, secrets):
        return super()._take_deals(enrolled, secrets) if enrolled.attempt else None


class FeignsUpload(AggregationRound):
    """Seems gone to one chosen member, and lures the other one after it. It tells the rest that it has uploaded."""

    has_left = False

    def __init__(self, *given):
        super().__init__(*given)
        self._enroll = ReadyLater(self._context)

    def holds(self, _):
        return True

    def advance(self, *given):
        effects, context, terms = [], self._context, self.terms
        if self.is_member and not self.has_left:
            self.has_left = True
            effects.append(Send(terms.roster[CHOSEN[0]], Ping(terms.charter, terms.round + 1)))
        if self.attempt == 0 and CHOSEN[0] in context.statements.of(Advert, 1):
            upload = context.sign(Commitments(terms.round, self.id, (bytes(32),) * len(self.enrolled)))
            effects += context.pass_on([upload], set(terms.group) - set(CHOSEN))
            self._enroll._go_to(1)
        return effects + super().advance(*given)


def sizes(peer):
    return [len(each.heard) + 1 for each in events(peer, RoundEnded) if each.outcome == "full"]


@pytest.mark.long
def test_an_upload_that_is_only_claimed_holds_nobody_back(monkeypatch):
    monkeypatch.setitem(LIES, "feign", Way("", session=FeignsUpload))
    honest = run(Case(3, "none", None, 8, 8, 2, release="0.3.0"), "feign")
    assert sizes(honest[1]) == [8] * 3


def tell_other_deals(liar, sent):
    return each_own(liar, sent, lambda said: replace(said, deals=bytes(32)) if isinstance(said, Ready) else said)


@pytest.mark.long
def test_members_that_were_told_another_ready_do_not_sum_alone(monkeypatch):
    monkeypatch.setitem(LIES, "two readies", Way("", tell_other_deals))
    faults = Schedule((Lie(0.0, 1, "two readies", (2, 3, 4)),))
    network = run_told(Case(1, "none", faults, 8, 8, 2, release="0.3.0"), 1000)
    for who in (0, 2):
        assert len(found := sizes(network.peers[who])) == 3
        assert min(found) >= 7


@pytest.mark.long
def test_a_few_do_not_sum_whatever_holds_the_others_back(monkeypatch):
    follow = Enroll._go_to_later_attempt
    monkeypatch.setattr(Enroll, "_go_to_later_attempt", lambda self: self.context.terms.me in CHOSEN and follow(self))
    monkeypatch.setitem(LIES, "feign", Way("", session=FeignsUpload))
    assert min(sizes(run(Case(3, "none", None, 8, 8, 2, release="0.3.0"), "feign")[1])) >= 6


class LeadsFive(Enroll):
    def propose(self, expected, lagging):
        context, members = self.context, (1, 2, 3, 4, 5)
        adverts = context.statements.signed(Advert, 0)
        if adverts.keys() >= set(members) and 1 not in context.statements.of(Enrollment, 0):
            named = tuple(adverts[who].digest() for who in members)
            return context.publish(Enrollment(context.terms.round, 0, members, named))
        return super().propose(expected, lagging)


class OfFive(AggregationRound):
    def __init__(self, *given):
        super().__init__(*given)
        self._enroll = LeadsFive(self._context)


def test_who_stands_aside_does_not_count_as_taking_part(monkeypatch):
    monkeypatch.setattr(Standstill, "suspended", lambda *_: 0)
    monkeypatch.setattr(RoundConfig, "leader_rank", lambda _, __, place: bytes([place]))
    monkeypatch.setitem(LIES, "five", Way("", session=OfFive))
    assert min(sizes(run(Case(1, "none", None, 8, 8, 2, release="0.3.0"), "five")[1])) >= 6


class LetsTwoGo(AggregationRound):
    """Seems gone to the chosen members. They give up its chunk long before the rest, and it goes on with them."""

    has_left = False

    def advance(self, *given):
        effects, terms = super().advance(*given), self.terms
        if terms.round == 0 and self.survivors and not self.has_left:
            self.has_left = True
            effects += [Send(terms.roster[who], Ping(terms.charter, 1)) for who in CHOSEN]
        if all(self.heard_at(who) < 0 for who in CHOSEN):
            self.give_up()
        return effects


def stay_for_the_rest(liar, sent):
    if liar.session is None or liar.session.terms.round == 0:
        return abandon(liar, sent)
    terms = liar.session.terms
    held = {terms.roster[who] for who in terms.group if who not in (1, *CHOSEN) and not liar.session.took_part(who)}
    ping, sent = Ping(terms.charter, 0), each_message(sent, lambda each: [each] if each.message.round else [])
    return [Send(each.peer, ping) if isinstance(each, Send) and each.peer in held else each for each in sent]


def miss_a_round(liar, sent):
    return each_own(liar, stay_for_the_rest(liar, sent), lambda said: None if said.round == 1 else said)


@pytest.mark.long
@pytest.mark.parametrize("tell", [stay_for_the_rest, miss_a_round])
def test_a_few_wait_for_members_that_are_held_in_the_round_before(monkeypatch, tell):
    monkeypatch.setattr(case_plans, "Deadlines", lambda **given: Deadlines(**{**given, "round": 20.0}))
    monkeypatch.setattr(case_plans, "_plans", case_plans._plans.__wrapped__)
    monkeypatch.setitem(LIES, "two go", Way("", tell, LetsTwoGo))
    found = sizes(run(Case(1, "none", None, 8, 8, 4, release="0.3.0"), "two go")[1])
    assert min(found) >= 6, found
    assert len(found) == 4
