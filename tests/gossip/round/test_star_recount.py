"""The leaves of a star compare the center's result with the uploads, whatever becomes of one leaf."""

from dataclasses import replace

import pytest

from p2pfl.core.statements import DIGEST_BYTES, Adopted, Challenge, Products, Recount
from p2pfl.gossip.round.release import results_digest
from p2pfl.gossip.round.session import Session
from p2pfl.simulation.faults import Delay
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.liar import Way, each_own
from tests.gossip.round.test_all_sums import STAR, outcomes, run


class TwoFaced(Session):
    """As a leaf, tells only the center that it has adopted the result, and the other leaves something else."""

    has_told = False

    def advance(self, *given):
        effects, context, terms = super().advance(*given), self._context, self.terms
        challenge = context.statements.of(Challenge, self.id).get(terms.me)
        if challenge is not None and not self.has_told and terms.center != terms.me:
            self.has_told = True
            for who in terms.group:
                results = results_digest(challenge.digests) if who == terms.center else bytes(DIGEST_BYTES)
                effects += context.pass_on([context.sign(Adopted(terms.round, self.id, results, 2))], [who])
        return effects


def hinder(liar, sent):
    def change(said):
        if isinstance(said, Recount) or (isinstance(said, Adopted) and not said.unchecked):
            return None
        return replace(said, products=()) if isinstance(said, Products) else said

    return each_own(liar, sent, change)


@pytest.mark.parametrize("members", [4, 5])
def test_no_leaf_makes_the_center_stop_showing_the_uploads(monkeypatch, members):
    monkeypatch.setitem(LIES, "two-faced", Way("", hinder, TwoFaced))
    for peer in run(replace(STAR, peers=members, rounds=3), "two-faced", Delay(0.0, 500.0, 0.03, 2)):
        assert outcomes(peer)[:3] == ["full"] * 3
