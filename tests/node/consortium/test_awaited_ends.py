"""Counts and provenance records wait a moment for the other members' results, also from beyond the neighbors."""

from types import SimpleNamespace

import pytest

from p2pfl.node.consortium import client
from p2pfl.node.consortium.peer_state import PeerState


@pytest.mark.parametrize(
    ("linked", "fetched", "waits"),
    [("bc", "bc", True), ("b", "b", True), ("b", "bc", False), ("", "", False)],
    ids=["neighbor", "behind a neighbor", "lost", "alone"],
)
def test_an_end_is_awaited_if_it_can_arrive(monkeypatch, linked, fetched, waits):
    monkeypatch.setattr(client, "POLL_SECONDS", 0)
    views = [SimpleNamespace(members="abc", ended=dict.fromkeys(ended, "done")) for ended in ("abc", "ab")]
    peer = PeerState(linked=tuple(linked), fetched=tuple(fetched))
    client.JobHandle.await_ends(SimpleNamespace(view=views.pop, consortium=SimpleNamespace(peer=peer)))
    assert (not views) == waits
