"""Rounds in stars on a simulated network: who is in which sum, what an absence costs, that all end near one model."""

from collections.abc import Iterator

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import Round
from p2pfl.core.machine import Effect, Send, SendBulk
from p2pfl.core.statements import Acknowledged
from p2pfl.core.trace import PeerFinished, RoundEnded
from p2pfl.core.wire import Chunk, Part, StatementMessage, Update
from p2pfl.gossip.group.grouping import stars
from p2pfl.gossip.overlay.topology import overlay
from p2pfl.simulation.faults import Crash, Schedule
from p2pfl.simulation.replay import run_mix
from p2pfl.simulation.simnet import Host, Network
from p2pfl.simulation.soak import PATIENCE, Case, plans_of, standard_network


def case_on(topology: str, peers: int, seed: int, *faults: Crash) -> Case:
    return Case(seed, "none", Schedule(faults) if faults else None, peers, topology=topology, release="0.3.0")


def run(case: Case) -> Network:
    net = standard_network(case, log=True)
    net.run(PATIENCE)
    return net


def records(peer: Host) -> dict[int, RoundEnded]:
    return {event.round: event for _, event in peer.events if isinstance(event, RoundEnded)}


def drawn(case: Case, round: int) -> dict[int, tuple[int, ...]]:
    plan = plans_of(case)[0][0]
    return dict(stars(plan.beacon, Round(round), overlay(case.topology, case.peers, 0), plan.colluders))


def sent(net: Network) -> Iterator[tuple[float, int, Effect]]:
    for entry in net.log or ():
        if len(entry) == 4 and isinstance(entry[3], list):
            for effect in entry[3]:
                yield entry[0], entry[1], effect


@pytest.mark.long
@pytest.mark.parametrize(("topology", "peers"), [("torus", 12), ("exponential", 13), ("ring", 7), ("complete", 5)])
def test_each_round_s_sums_are_those_of_its_stars_and_the_others_sit_out(topology: str, peers: int) -> None:
    case = case_on(topology, peers, 3)
    net = run(case)
    names = [peer.name for peer in net.peers]
    for number in range(case.rounds):
        expected = drawn(case, number)
        assert expected
        for peer in net.peers:
            record = records(peer)[number]
            star = next((members for members in expected.values() if peer.place in members), None)
            if star is None:
                assert (record.outcome, record.reason, record.heard) == ("skip", "in no star this round", ())
            else:
                assert (record.outcome, record.reason) == ("full", "")
                assert {peer.name, *record.heard} == {names[place] for place in star}
    finished = [event for peer in net.peers for _, event in peer.events if isinstance(event, PeerFinished)]
    assert all(event.outcome == "done" and event.agreed for event in finished)
    models = np.stack([peer.adopted[-1][1] for peer in net.peers])
    assert np.square(models - models.mean(axis=0)).sum(axis=1).mean() <= 1e-6


@pytest.mark.long
def test_updates_go_to_the_center_alone_masked_and_only_averages_are_sent_in_the_clear() -> None:
    """The center's own goes to one leaf, its witness."""
    case = case_on("torus", 12, 5)
    net = run(case)
    places = {peer.peer: peer.place for peer in net.peers}
    uploads = set()
    for _, sender, effect in sent(net):
        if isinstance(effect, SendBulk):
            message = effect.message
            if isinstance(message, Chunk) and message.part is Part.UPLOAD:
                assert effect.payload.dtype == np.uint8
                uploads |= {(message.round, sender, places[peer]) for peer in effect.peers}
            assert not isinstance(message, Update) or message.round >= case.rounds
    for number in range(case.rounds):
        for center, members in drawn(case, number).items():
            uploads.remove(next((number, center, leaf) for leaf in members if (number, center, leaf) in uploads))
            for leaf in {*members} - {center}:
                uploads.remove((number, leaf, center))
    assert not uploads


@pytest.mark.long
def test_without_its_center_a_star_loses_the_round_and_nothing_else() -> None:
    case = case_on("torus", 12, 7)
    expected = drawn(case, 1)
    center = min(expected)
    ended = [at for at, event in run(case).peers[center].events if isinstance(event, RoundEnded) and event.round == 0]
    net = run(case_on("torus", 12, 7, Crash(ended[0] + 0.3, center, None)))
    for peer in net.peers:
        if peer.place != center:
            lost = peer.place in expected[center] or all(peer.place not in members for members in expected.values())
            assert (records(peer)[1].outcome in ("skip", "void")) == lost
            assert records(peer).keys() >= {0, 1, 2}


@pytest.mark.long
def test_a_leaf_that_dies_after_its_upload_costs_a_star_of_five_nothing() -> None:
    """Unless it is the center's witness, without which no masks come off."""
    case = case_on("torus", 12, 9)
    center, members = min(drawn(case, 0).items())
    acknowledged = next(
        at
        for at, sender, effect in sent(run(case))
        if sender == center
        and isinstance(effect, Send)
        and isinstance(effect.message, StatementMessage)
        and isinstance(effect.message.statement.content, Acknowledged)
    )
    outcomes = []
    for leaf in {*members} - {center}:
        net = run(case_on("torus", 12, 9, Crash(acknowledged, leaf, None)))
        ended = [records(net.peers[member])[0] for member in members if member != leaf]
        assert all(net.peers[leaf].name in record.heard for record in ended)
        outcomes += {record.outcome for record in ended}
    assert sorted(outcomes) == ["full", "full", "full", "void"]


def test_an_equal_seed_gives_an_equal_run() -> None:
    case = Case(11, peers=12, topology="torus", release="0.3.0")
    one, other = run(case), run(case)
    assert [peer.events for peer in one.peers] == [peer.events for peer in other.peers]


@pytest.mark.parametrize(
    ("topology", "words"),
    [("exponential", "in stars, which need masks; drop --no-masks"), ("moon", "no topology is named")],
)
def test_an_overlay_without_masks_and_an_unknown_one_are_refused_in_one_line(topology: str, words: str) -> None:
    with pytest.raises(InvalidConfig, match=words) as raised:
        run_mix(22, "standard", topology=topology, masked=False)
    assert "\n" not in str(raised.value)
