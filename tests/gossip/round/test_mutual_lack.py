"""A liar and its victim lack each other's uploads. The lot decides which of them is in the sum, and not the liar."""

from dataclasses import replace

import pytest

from p2pfl.core.statements import Acknowledged, Proposal, Vote
from p2pfl.gossip.round.agree import Agree
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.survivors import largest
from tests.gossip.group.test_group_machine import chain
from tests.gossip.round.test_one_liar import is_upload
from tests.gossip.round.test_two_faces import LIAR, letters
from tests.pump import GroupPump

ROUNDS = 8


@pytest.mark.parametrize("leads", [False, True], ids=["waits", "proposes at once"])
@pytest.mark.parametrize(("members", "victim", "masked"), [(4, 0, True), (4, 3, False), (5, 4, False)])
def test_a_liar_keeps_nobody_out_of_all_sums(monkeypatch, members, victim, masked, leads):
    pump = type("Pump", (GroupPump,), {"masked": masked, "protection": 4})(members, 16, rounds=9, group_size=members)
    state, propose, others = Context.state, Agree.propose, tuple(who for who in range(members) if who != victim)

    def lying(context, said):
        if context.terms.me == LIAR and isinstance(said, Acknowledged):
            said = replace(said, uploaders=(*others, 60, 61))  # Two invented members make it the longest.
        return state(context, said)

    def at_once(agree):
        context, round, session = agree.context, agree.context.terms.round, agree.enrolled.id
        if context.terms.me != LIAR or not leads:
            return propose(agree)
        if agree.voted is not None:
            return []
        agree.voted = others
        return context.state(Proposal(round, session, others, others)) + context.state(Vote(round, session, others))

    def is_withheld(sender, receiver, message):
        session = pump.nodes[LIAR].machine.session
        is_meant = (sender, receiver) == (LIAR, victim) and is_upload(message)
        return is_meant and victim not in session._context.statements.of(Acknowledged, session.id)

    monkeypatch.setattr(Context, "state", lying)
    monkeypatch.setattr(Agree, "propose", at_once)
    chain(pump, is_withheld)
    ranks = [pump.plan(0).terms(round).leader_rank for round in range(ROUNDS)]
    drawn = "".join("f" if rank(b"acknowledged", LIAR) < rank(b"acknowledged", victim) else "l" for rank in ranks)
    assert "f" in drawn
    assert letters(pump, ROUNDS) == {
        who: drawn if who == victim else "f" * ROUNDS for who in pump.nodes.keys() - {LIAR}
    }


def test_without_a_lot_the_first_of_the_shortest_acknowledgements_does_not_count():
    lists = {0: {0, 2, 3}, 1: {1, 2, 3}, 2: {0, 1, 2, 3}, 3: {0, 1, 2, 3}}
    assert largest(lists, range(4), range(4), frozenset(range(4))) == ((1, 2, 3), (1, 2, 3))
