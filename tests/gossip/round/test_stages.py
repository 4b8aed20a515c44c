"""The two gates of a round, and what one lying stage of one member can do."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.errors import LocalError, OutOfTurn
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Effect
from p2pfl.core.statements import Proposal, Ready, Vote
from p2pfl.crypto.suite import suite
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.gates import Certificate, ReadyCertificate
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.stages.agree import Agree
from tests.pump import GroupPump

MEMBERS = (0, 1, 2, 3)
ID = bytes(32)


def enrolled(session: bytes = ID) -> Enrolled:
    roster = tuple(PeerId(name) for name in "abcd")
    terms = RoundConfig(
        bytes(32), roster, 0, Round(0), MEMBERS, colluders=1, min_survivors=3, parameters=8, patience=1.0,
        leader_seed=bytes(32), checks_all=True,
    )  # fmt: skip
    return Enrolled(terms, None, 0, session, MEMBERS, b"")


def votes(survivors: tuple[int, ...], *voters: int, session: bytes = ID) -> dict[int, Vote]:
    return {who: Vote(Round(0), session, survivors) for who in voters}


def test_a_session_begins_only_when_all_are_ready_with_the_same_deals() -> None:
    ready = {who: Ready(Round(0), ID) for who in MEMBERS}
    assert ReadyCertificate.find(enrolled(), ready) is not None
    for wrong in (
        {who: ready[who] for who in MEMBERS[1:]},
        ready | {3: Ready(Round(0), ID, b"d" * 32)},
        {who: Ready(Round(0), b"s" * 32) for who in MEMBERS},
    ):
        assert ReadyCertificate.find(enrolled(), wrong) is None
        with pytest.raises(LocalError, match="must not begin"):
            ReadyCertificate(enrolled(), wrong)


@pytest.mark.parametrize(
    "wrong",
    [
        votes(MEMBERS, 0, 1),
        votes(MEMBERS, 0, 1) | votes((0, 1, 2), 2, 3),
        votes(MEMBERS, 0, 1, 7, 8),
        votes(MEMBERS, 0, 1, 2, session=b"s" * 32),
    ],
    ids=["too few", "different", "of strangers", "of another session"],
)
def test_no_certificate_can_be_made_without_enough_equal_votes(wrong: dict[int, Vote]) -> None:
    assert Certificate.find(enrolled(), wrong) is None
    with pytest.raises(LocalError):
        Certificate(enrolled(), MEMBERS, wrong)


@pytest.mark.parametrize("survivors", [(0, 1), (0, 1, 7)])
def test_votes_cannot_certify_survivors_that_the_terms_forbid(survivors: tuple[int, ...]) -> None:
    assert Certificate.find(enrolled(), votes(survivors, *MEMBERS)) is None


@pytest.mark.parametrize("me", [0, 6], ids=["member", "outsider"])
def test_a_sum_needs_three_quarters_of_its_session_also_for_a_peer_outside_it(me: int) -> None:
    members = tuple(range(6))
    terms = replace(enrolled().terms, roster=tuple(map(PeerId, "abcdefg")), group=tuple(range(7)), me=me)
    session = replace(enrolled(), terms=terms, members=members)
    assert Certificate.find(session, votes(members[:5], *members)) is not None
    assert Certificate.find(session, votes(members[:4], *members)) is None


def test_votes_cannot_certify_a_sum_of_a_small_part_of_a_star() -> None:
    star = replace(enrolled().terms, roster=tuple(map(PeerId, "abcdef")), center=0)
    of_five, of_six = (replace(enrolled(), terms=replace(star, group=tuple(range(size)))) for size in (5, 6))
    assert Certificate.find(of_five, votes(MEMBERS, *MEMBERS)) is not None
    assert Certificate.find(of_six, votes(MEMBERS, *MEMBERS)) is None


def test_secrets_serve_one_certificate_and_refuse_a_second() -> None:
    terms = MaskTerms(suite("aes"), 32, 8.0, np.random.default_rng(1).bytes)
    members = [Secrets(terms, enrolled().terms.roster, who, Round(0), b"context") for who in MEMBERS]
    mine = members[0]
    mine.begin(ID, MEMBERS, {who: each.advert() for who, each in enumerate(members)})
    with pytest.raises(OutOfTurn, match="before the survivors are certified"):
        mine.reveal()
    first = Certificate(enrolled(), MEMBERS, votes(MEMBERS, 0, 1, 2))
    mine.certify(first)
    mine.certify(Certificate(enrolled(), MEMBERS, votes(MEMBERS, 1, 2, 3)))  # other votes for the same survivors
    assert mine.reveal().pairs == ()
    with pytest.raises(OutOfTurn, match="second certificate"):
        mine.certify(Certificate(enrolled(), (0, 1, 2), votes((0, 1, 2), 0, 1, 2)))
    with pytest.raises(OutOfTurn, match="another session"):
        mine.certify(Certificate(enrolled(b"s" * 32), MEMBERS, votes(MEMBERS, 0, 1, 2, session=b"s" * 32)))
    assert mine.reveal().pairs == (), "still for the first certificate"


def test_nobody_votes_for_survivors_that_do_not_follow_from_the_acknowledgements(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    proposed = []

    class Lying(Agree):
        """Member 1 proposes early, and leaves out member 0."""

        def propose(self) -> list[Effect]:
            terms, session = self.context.terms, self.enrolled.id
            if terms.me != 1 or terms.me in self.context.statements.of(Proposal, session):
                return super().propose()
            proposed.append(session)
            return self.context.publish(Proposal(terms.round, session, self.enrolled.members, (1, 2, 3)))

    monkeypatch.setattr("p2pfl.gossip.round.session_stages.Agree", Lying)
    pump = type("Masked", (GroupPump,), {"masked": True})(4, rounds=1)
    pump.start()
    pump.run()
    assert proposed
    assert {node.rounds[0].outcome for node in pump.nodes.values()} == {Outcome.FULL}
    assert {len(node.rounds[0].heard) for node in pump.nodes.values()} == {3}
