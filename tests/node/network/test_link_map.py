"""The signed lists of neighbors."""

import pytest

from p2pfl.core.errors import RemoteError
from p2pfl.core.untrusted import MAX_MEMBERS
from p2pfl.crypto.identity import Identity
from p2pfl.node.network.link_map import MAX_BYTES, MAX_LISTS, LinkMap, Lists, NeighborList
from p2pfl.node.network.requests import decode, encode

KEYS = [Identity(bytes([number + 1]) * 32) for number in range(3)]
A, B, C = ROSTER = [key.peer_id for key in KEYS]


def map_of(place: int, neighbors: set, sequence: int = 0, charter: bytes = bytes(32)) -> LinkMap:
    links = LinkMap(KEYS[place], charter, ROSTER, sequence, lambda: None)
    links.set_own(neighbors)
    return links


def test_only_the_newest_list_that_its_member_has_signed_counts() -> None:
    links = map_of(0, {B})
    links.learn(map_of(1, {A, C})._lists[1], B)
    old = map_of(2, {B})._lists[2]
    links.learn(old, B)
    assert links.paths.choose(C) == (B,)
    links.learn(map_of(2, set(), sequence=5)._lists[2], B)
    links.learn(old, B)
    for forged in (old._replace(sequence=9), old._replace(member=3), map_of(2, {B}, 9, b"x" * 32)._lists[2]):
        with pytest.raises(RemoteError):
            links.learn(forged, B)
    assert links.paths.choose(C) is None


def test_a_member_whose_clock_was_set_back_outbids_its_old_list() -> None:
    links, old = map_of(0, {B}), map_of(0, {C}, sequence=100)._lists[0]
    links.learn(old, B)
    assert links._lists[0].sequence > old.sequence
    assert links._lists[0].has(1)


def test_the_largest_message_fits() -> None:
    largest = Lists((NeighborList(MAX_MEMBERS - 1, 1 << 61, bytes(MAX_MEMBERS // 8), bytes(64)),) * MAX_LISTS)
    assert len(encode(largest)) <= MAX_BYTES
    assert decode(encode(largest), A, Lists) == largest
