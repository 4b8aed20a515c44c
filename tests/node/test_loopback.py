"""Whole federations over real libp2p on the loopback interface, in one process."""

from unittest.mock import ANY

import numpy as np
import pytest

from p2pfl.core.ids import PeerId
from p2pfl.core.trace import Event, PeerFinished, Refused, RoundEnded
from p2pfl.gossip.overlay.topology import overlay_of
from p2pfl.gossip.theory.consensus import metropolis_hastings
from tests.memory import run_trio
from tests.node.loopback import Loopback


def test_the_network_computes_what_the_mixing_matrix_predicts() -> None:
    """Over authenticated, encrypted streams, with vectors of more than one write and more than one record."""
    size, rounds = 200_000, 3
    network = Loopback(5, size, rounds=rounds, topology="exponential", settle_rounds=2, tolerance=1e-30)
    run_trio(network.run)
    assert not network.errors
    matrix = metropolis_hastings(overlay_of(network.charter))
    expected = np.stack([network.initial[peer] for peer in network.roster]).astype(np.float64)
    for round in range(rounds + 2):
        expected = matrix @ (expected + (round < rounds))
        actual = np.stack([network.adopted[peer][round] for peer in network.roster])
        np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-5)
    for peer in network.roster:
        assert network.events[peer][-1] == PeerFinished("done", rounds + 2, agreed=False, reason=ANY)
        assert "may have different models" in network.events[peer][-1].reason


def test_small_models_travel_with_two_percent_beside_their_values() -> None:
    """On the demo's network, start-up aside: bytes on the sockets against four for each value, round and link."""
    size, rounds = 4810, 60
    network = Loopback(4, size, rounds=rounds, topology="complete", settle_rounds=0)
    marks: dict[PeerId, int] = {}

    class MarkFirst(list[Event]):
        def __init__(self, peer: PeerId) -> None:
            self.peer = peer

        def append(self, event: Event) -> None:
            if isinstance(event, RoundEnded) and event.round in (0, rounds - 1):
                marks[self.peer] = network.transports[self.peer].bytes_in - marks.get(self.peer, 0)
            super().append(event)

    network.events = {peer: MarkFirst(peer) for peer in network.roster}
    run_trio(network.run)
    assert not network.errors
    values = 4 * size * 3 * (rounds - 1)
    for peer in network.roster:
        # A neighbor's next update may be on its way when a round ends: one round more or less.
        assert marks[peer] / values < 1.02 * (1 + 1 / rounds)


def refuse_each_other(network: Loopback, seconds: float) -> PeerId:
    """Run three peers of which the last is not like the others; they must finish without it."""
    stray = network.roster[2]
    deadlines = network.charter.deadlines.model_copy(update={"start": seconds})
    network.charter = network.charter.model_copy(update={"deadlines": deadlines})
    for peer in network.roster[:2]:
        network.charters[peer] = network.charter.hash()
    run_trio(network.run)
    assert set(network.errors) == {stray}
    for peer in network.roster[:2]:
        records = [event for event in network.events[peer] if isinstance(event, RoundEnded)]
        assert all(record.absent == {"m2": "no link"} for record in records)
    return stray


def refusals(network: Loopback, peer: PeerId) -> str:
    return "\n".join(f"{event.who}: {event.reason}" for event in network.events[peer] if isinstance(event, Refused))


def test_peers_under_different_charters_refuse_each_other_and_say_why() -> None:
    network = Loopback(3, 100, rounds=2, topology="complete")
    network.charters[network.roster[2]] = bytes(32)
    stray = refuse_each_other(network, 3.0)
    ours = network.charter.hash().hex()[:8]
    for peer in network.roster[:2]:
        assert f"runs under charter 00000000…, but this peer under {ours}…" in refusals(network, peer)
        assert f"runs under charter {ours}…, but this peer under 00000000…" in refusals(network, stray)


def test_peers_with_different_suites_refuse_each_other_and_say_which() -> None:
    network = Loopback(3, 100, rounds=2, topology="complete")
    network.suites[network.roster[2]] = "sm4"
    stray = refuse_each_other(network, 3.0)
    said = refusals(network, stray) + "".join(refusals(network, peer) for peer in network.roster[:2])
    assert "/p2pfl/noise-aes/1.0.0" in said
    assert "/p2pfl/noise-sm4/1.0.0" in said


@pytest.mark.parametrize("suite", ["sm4", "gm"])
def test_a_federation_runs_under_every_suite(suite: str) -> None:
    if suite == "gm":
        pytest.importorskip("gmssl_pyx", reason="the extra [gm] is not installed", exc_type=ImportError)
    network = Loopback(3, 5000, rounds=2, topology="complete")
    network.suites = dict.fromkeys(network.roster, suite)
    run_trio(network.run)
    assert not network.errors
    for peer in network.roster:
        finished = network.events[peer][-1]
        assert isinstance(finished, PeerFinished)
        assert finished.agreed
