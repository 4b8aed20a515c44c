"""No liar makes an honest member send a proof that is too long: each receiver would close the link, again and again."""

from dataclasses import replace
from functools import partial

import pytest

from p2pfl.core import wire
from p2pfl.core.errors import TooLarge
from p2pfl.core.statements import (
    MAX_BODY_BYTES,
    MAX_GROUP,
    MAX_KEPT_BYTES,
    MAX_SEALED_BYTES,
    MAX_SIGNATURE_BYTES,
    Deal,
    ReturnedShares,
    Reveal,
    decode_statement,
    encode_body,
)
from p2pfl.core.trace import MemberConvicted
from p2pfl.gossip.round.blame.accusations import convict
from p2pfl.simulation.faults import Lie, Schedule
from p2pfl.simulation.keyring import SimulatedKeyring
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.enrolling import WithoutPolynomial, _in_place_of_advert
from p2pfl.simulation.lies.liar import Way, each_own
from p2pfl.simulation.network import lanes
from p2pfl.simulation.standard import Case
from tests.gossip.round.simulated import events, outcomes
from tests.simulation.told import run_told


def run(monkeypatch, way, members=4):
    """Return the honest peers. The network raises an error if one of them sends what does not fit the wire."""
    monkeypatch.setitem(LIES, "long", way)
    case = Case(1, "none", Schedule((Lie(0.0, 1, "long", ()),)), members, members, 1, release="0.3.0")
    network = run_told(case, 1000, strict=True)
    return [peer for peer in network.peers if not peer.lying]


def deal_of(size, round, filler):
    digests = (filler * 32,) * MAX_GROUP
    deal = Deal(round, bytes(32), digests, digests, digests, (b"",) * MAX_GROUP)
    each, rest = divmod(size - len(encode_body(deal)), MAX_GROUP)
    return replace(deal, sealed=tuple(bytes(each + (place < rest)) for place in range(MAX_GROUP)))


@pytest.mark.parametrize(("size", "excluded"), [(MAX_BODY_BYTES, []), (MAX_KEPT_BYTES, ["m1"])])
def test_two_long_statements_that_contradict_each_other_cost_no_link(monkeypatch, size, excluded):
    def say(advert):
        return [deal_of(size, advert.round, b"a"), deal_of(size, advert.round, b"b"), advert]

    for peer in run(monkeypatch, Way("", lambda liar, sent: _in_place_of_advert(liar, sent, say))):
        assert outcomes(peer) == ["full"] * 2
        assert [each.member for each in events(peer, MemberConvicted)] == excluded


def test_any_two_statements_that_are_kept_fit_into_a_proof():
    longest = decode_statement(1000, encode_body(deal_of(MAX_KEPT_BYTES, 0, b"a")), bytes(MAX_SIGNATURE_BYTES))
    assert wire.fits_proof([longest] * 2)


def test_a_proof_that_cannot_be_passed_on_convicts_nobody():
    keyring = SimulatedKeyring(b"secret", 1, 4)
    bodies = [encode_body(deal_of(MAX_BODY_BYTES, 0, filler)) for filler in (b"a", b"b")]
    with pytest.raises(TooLarge):
        convict((), keyring, None, [decode_statement(1, body, keyring.sign(body)) for body in bodies])


def pad_shares(liar, sent):
    def change(said):
        padding = (bytes(MAX_SEALED_BYTES),) * MAX_GROUP
        is_secret = isinstance(said, Reveal | ReturnedShares)
        return ReturnedShares(said.round, said.session, (), padding) if is_secret else said

    return each_own(liar, sent, change)


def test_a_false_dealer_cannot_pad_the_proof_against_itself(monkeypatch):
    limit = 17 * 1024  # With the real one, this takes a large group.
    monkeypatch.setattr(wire.frames, "MAX_MESSAGE_BYTES", limit)
    monkeypatch.setattr(lanes, "header_length", partial(wire.header_length, max_length=limit))
    for peer in run(monkeypatch, Way("", pad_shares, WithoutPolynomial)):
        assert outcomes(peer) == ["full"] * 2
        assert [each.member for each in events(peer, MemberConvicted)] == ["m1"]
