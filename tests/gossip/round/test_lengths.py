"""No member moves an average farther than its clipped update can, whatever it uploads, and who tries it is found."""

import math
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from p2pfl.core.errors import RemoteError
from p2pfl.core.ids import Round
from p2pfl.core.machine import Effect, WorkKey
from p2pfl.core.statements import (
    Advert,
    Content,
    Enrollment,
    Mismatch,
    Products,
    Result,
    Statement,
    encode_body,
)
from p2pfl.core.trace import MemberConvicted, RoundEnded
from p2pfl.gossip.round.context import Step
from p2pfl.gossip.round.conviction import Lie as Found
from p2pfl.gossip.round.conviction import convict
from p2pfl.gossip.round.elimination import Elimination
from p2pfl.gossip.round.enroll import Enroll
from p2pfl.gossip.round.longest_update import shortened
from p2pfl.gossip.round.rules import Terms
from p2pfl.simulation.faults import Crash, Fault, Lie, Schedule
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.enrolling import OfFew
from p2pfl.simulation.lies.liar import Liar, Way, each_own
from p2pfl.simulation.lies.updating import Overlong, learn_the_largest
from p2pfl.simulation.simnet import Network, SimulatedKeyring
from p2pfl.simulation.soak import PATIENCE
from p2pfl.simulation.standard import SECRET, Case, plans_of, standard_network

LIAR = 1


def run(*faults: Fault, rounds: int = 7, peers: int = 4) -> Network:
    """Run peers whose updates have at most the length 1. `NearHonestMean` checks each average."""
    case = Case(
        seed=1, mix="none", faults=Schedule(faults), peers=peers, group=8, rounds=rounds, masked=True,
        protection=3, clip_norm=1.0, measured=True,
    )  # fmt: skip
    network = standard_network(case, strict=True)
    network.run(PATIENCE)
    return network


def outcomes(network: Network, place: int) -> list[str]:
    return [str(event.outcome) for _, event in network.peers[place].events if isinstance(event, RoundEnded)]


def test_honest_updates_pass() -> None:
    network = run(rounds=3)
    assert all(outcomes(network, peer.place) == ["full"] * 4 for peer in network.peers)


@pytest.mark.parametrize("lie", ["far", "short"])
def test_a_member_that_hides_a_long_update_is_found(lie: str) -> None:
    """`NearHonestMean` has checked meanwhile that it moved no average."""
    network = run(Lie(0.0, LIAR, lie))
    for peer in network.peers:
        if peer.place != LIAR:
            ended, found = outcomes(network, peer.place), [e for _, e in peer.events if isinstance(e, MemberConvicted)]
            assert [(event.member, event.lie) for event in found] == [("m1", Found.MISMATCH)]
            assert sum(each != "full" for each in ended) <= 5, "four lost rounds, and one in which the member rested"
            assert ended[-2:] == ["full", "full"]


def test_a_survivor_that_dies_costs_no_round() -> None:
    network = run(Crash(1.9, 3, None), rounds=3)
    assert all(set(outcomes(network, place)) <= {"full", "late"} for place in range(3))


def test_a_lost_chunk_costs_no_more_than_itself() -> None:
    """An aggregator signs a wrong sum, and keeps its own upload from its deputy."""
    network = run(Lie(0.0, LIAR, "hoard"), rounds=2)
    assert outcomes(network, 0) == ["partial", "full", "full"]


def test_late_updates_are_shortened_to_what_a_round_allows() -> None:
    base, far = np.ones(8, np.float32), np.arange(8, dtype=np.float32) * 10
    assert np.linalg.norm(shortened(far, base, 2.0) - base) == pytest.approx(2.0, rel=1e-5)
    assert shortened(far, base, 1e3) is far


class SignsWhatItDid(Overlong):
    """Contributes a long update, and signs its true projection."""

    def computed(self, key: WorkKey, result: object) -> list[Effect]:
        if self._lengths is not None:
            self._lengths._longest = math.inf
        return super().computed(key, result)


def test_a_long_projection_convicts_its_signer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(LIES, "short", Way("", session=SignsWhatItDid, learn=learn_the_largest))
    network = run(Lie(0.0, LIAR, "short"), rounds=2)
    for place in (0, 2, 3):
        found = [event for _, event in network.peers[place].events if isinstance(event, MemberConvicted)]
        assert [(event.member, event.lie, event.round) for event in found] == [("m1", Found.LENGTH, 0)]
        assert outcomes(network, place) == ["void", "full", "full"]


# Ways around it


class EnrollsAll(Enroll):
    """Adverts last, and proposes all members at once, also the one that rests."""

    def _set_aside(self) -> frozenset[int]:
        return frozenset()

    def advertise(self) -> list[Effect]:
        signed, terms = self.context.statements.signed, self.context.terms
        if self.attempt == 0 and self._is_hashing and len(signed(Advert, 0)) < len(terms.group) - 1:
            return []
        had_adverted, effects = self._has_adverted, super().advertise()
        adverts = signed(Advert, self.attempt)
        if had_adverted or not self._has_adverted or len(adverts) < len(terms.group):
            return effects
        named = tuple(adverts[who].digest() for who in terms.group)
        return [*self.context.state(Enrollment(terms.round, self.attempt, terms.group, named)), *effects]


class LetsNobodyRest(Overlong):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._enroll = EnrollsAll(self._context)


class WithFalseBase(OfFew):
    """Names a base that nobody has, and begins with few others, to be in a session without a common base."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._upload.longest = math.inf

    def computed(self, key: WorkKey, result: object) -> list[Effect]:
        return super().computed(key, bytes(32) if key.step == Step.BASE else result)


def hinder_some(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """As a deputy, let half of the others refute a sum, so that they are late with all that follows."""
    before = (liar.members.index(liar.place) - 1) % len(liar.members) if liar.place in liar.members else -1

    def change(content: Content) -> Content | None:
        if isinstance(content, Products):
            return replace(content, witnessed=tuple(b"" for _ in content.witnessed))
        return None if isinstance(content, Result) and content.chunk == before else content

    return each_own(liar, effects, change)


@pytest.mark.parametrize(
    "way",
    [
        Way("", session=LetsNobodyRest, learn=learn_the_largest),
        Way("", session=WithFalseBase, learn=learn_the_largest),
        Way("", hinder_some, session=Overlong, learn=learn_the_largest),
    ],
    ids=["nobody rests", "false base", "half is late"],
)
def test_there_is_no_way_around_it(way: Way, monkeypatch: pytest.MonkeyPatch) -> None:
    """`NearHonestMean` checks that the liar moves no average too far. And it cannot prevent rounds for long."""
    monkeypatch.setitem(LIES, "short", way)
    network = run(Lie(0.0, LIAR, "short", (0, 2)), peers=5, rounds=9)
    assert outcomes(network, 0)[-2:] == ["full", "full"]


# Elimination


def mismatches(round: int, members: tuple[int, ...], signers: tuple[int, ...]) -> dict[int, Statement]:
    content = Mismatch(Round(round), bytes([round]) * 32, members)
    keys = {who: SimulatedKeyring(SECRET, who, 5) for who in signers}
    return {
        who: Statement(who, encode_body(content), key.sign(encode_body(content)), content) for who, key in keys.items()
    }


def measured(max_update: float = 1.0, colluders: int = 1) -> list[Terms]:
    terms = plans_of(Case(1, peers=5, group=5, masked=True))[0][0].terms(Round(0))
    return [replace(terms, max_update=max_update, colluders=colluders)]


@pytest.mark.parametrize(("max_update", "colluders"), [(0.0, 1), (0.0, 2), (1.0, 2)])
def test_two_signatures_accuse_nobody_under_other_charters(max_update: float, colluders: int) -> None:
    proof = tuple(mismatches(0, (1,), (0, 2)).values())
    with pytest.raises(RemoteError, match="does not check"):
        convict(measured(max_update, colluders), SimulatedKeyring(SECRET, 0, 5), None, proof)


def test_a_witness_cannot_move_a_proof_to_another_round() -> None:
    """Others would check it under that round's terms, and blame the honest member that passed it on."""
    [honest] = mismatches(0, (1,), (0,)).values()
    content = replace(honest.content, round=Round(999))
    later = Statement(1, encode_body(content), SimulatedKeyring(SECRET, 1, 5).sign(encode_body(content)), content)
    with pytest.raises(RemoteError, match="too few"):
        convict(measured(), SimulatedKeyring(SECRET, 0, 5), None, (honest, later))


def test_members_rest_in_turns_until_one_is_left() -> None:
    known = Elimination()
    assert known.resting(Round(0)) == frozenset()
    known.note(Round(0), mismatches(0, (0, 1, 2, 3), (0, 2)))
    assert {min(known.resting(Round(round))) for round in range(1, 5)} == {0, 1, 2, 3}
    for round, resting in ((1, 0), (2, 2), (3, 3)):
        assert known.proof() == ()
        known.note(Round(round), mismatches(round, tuple({0, 1, 2, 3} - {resting}), (LIAR, 2 if resting != 2 else 3)))
    found = convict(measured(), SimulatedKeyring(SECRET, 0, 5), None, known.proof())
    assert (found.who, found.lie) == (1, Found.MISMATCH)
    assert known.resting(Round(9)) == frozenset()


def test_one_signature_accuses_nobody() -> None:
    known = Elimination()
    known.note(Round(0), mismatches(0, (0, 1, 2), (0,)))
    assert known.resting(Round(1)) == frozenset()
    ring = SimulatedKeyring(SECRET, 0, 5)
    for proof in (mismatches(0, (1,), (0,)), mismatches(0, (0, 1, 2), (0, 2))):
        with pytest.raises(RemoteError, match="sent"):
            convict(measured(), ring, None, tuple(proof.values()))
