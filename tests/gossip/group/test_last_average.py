"""The average that all end with is as safe as all others, and needs no sum if the members have it already."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.ids import Round
from p2pfl.core.machine import Effect, SendBulk
from p2pfl.core.statements import Adopted, Advert, Content, Vote
from p2pfl.core.trace import PeerFinished
from p2pfl.core.wire import Chunk
from p2pfl.gossip.round.outcome import Outcome
from tests.gossip.round.false_sums import Lie, added
from tests.gossip.round.liars import Federation
from tests.gossip.tampering import chain, mean, says
from tests.pump import GroupPump, Node

LIAR = 1


class Guarded(Federation):
    def __init__(self, members: int, groups: int = 1, lies: dict[int, Lie] | None = None, **charter: object) -> None:
        """Cut the members into so many groups while they train; afterwards all are in one."""
        self.chunks_sent: dict[Round, int] = {}
        super().__init__(members, lies=lies, **charter)
        averaging = self.charter.averaging.model_copy(update={"group_size": members // groups})
        self.charter = self.charter.model_copy(update={"averaging": averaging})
        self.nodes = {place: Node(self.build(place, None)) for place in range(members)}

    def carry_out(self, place: int, node: Node, effect: Effect) -> None:
        if isinstance(effect, SendBulk) and isinstance(effect.message, Chunk):
            round = effect.message.round
            self.chunks_sent[round] = self.chunks_sent.get(round, 0) + 1
        super().carry_out(place, node, effect)


def claims(pump: GroupPump, *liars: int) -> set[bool]:
    honest = [node for place, node in pump.nodes.items() if place not in liars and node.alive]
    return {event.agreed for node in honest for event in node.events if isinstance(event, PeerFinished)}


def models(pump: GroupPump, *liars: int) -> set[bytes]:
    honest = [node for place, node in pump.nodes.items() if place not in liars and node.alive]
    return {node.adopted[max(node.adopted)].tobytes() for node in honest}


@pytest.mark.long_except("1-True")
@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize("members", [1, 4, 8])
def test_members_with_one_base_end_with_it_at_once(masked: bool, members: int) -> None:
    if masked and members == 1:
        pytest.skip("a masked sum needs three")
    pump = type("Sums", (Guarded,), {"masked": masked})(members, rounds=2)
    pump.start()
    pump.run()
    assert pump.now == 2.0, "two rounds of training, and no time after them"
    assert pump.chunks_sent.get(Round(2), 0) == 0
    last = {node.adopted[Round(1)].tobytes() for node in pump.nodes.values()}
    assert models(pump) == last
    assert len(last) == 1
    assert claims(pump) == {True}
    for node in pump.nodes.values():
        assert [record.outcome for record in node.rounds] == [Outcome.FULL] * 3
        assert len(node.rounds[-1].heard) == members - 1


def names_another_base(content: Content) -> Content:
    return replace(content, base=bytes(32)) if isinstance(content, Advert) and content.base else content


@pytest.mark.long_except("4-1")
@pytest.mark.parametrize(("members", "groups"), [(4, 1), (8, 1), (8, 2)])
def test_a_false_base_changes_nothing(members: int, groups: int) -> None:
    """Also where members trained in two groups: in the last round they were in one."""
    pump = Guarded(members, groups, rounds=2)
    pump.lies_told = {LIAR: names_another_base}
    pump.start()
    pump.run(limit=1000)
    honest = pump.honest(LIAR)
    assert len({node.adopted[Round(0)].tobytes() for node in honest}) == groups
    assert models(pump, LIAR) == {node.adopted[Round(1)].tobytes() for node in honest}
    assert pump.chunks_sent.get(Round(2), 0) == 0
    assert pump.errors_of(LIAR) == {None}


@pytest.mark.long
@pytest.mark.parametrize("lie", [added(4, 2**30), added(5, 1)])
def test_nobody_falsifies_the_last_average_of_several_groups(lie: Lie) -> None:
    """They have several if the last round with training had no sum. The median of two equal groups is the mean."""
    pump = Guarded(8, groups=2, rounds=2, lies={LIAR: lie})
    pump.summed = "2/reduce/1"  # An earlier lie would exclude the liar before this sum.
    chain(pump, lambda s, r, m: says(m, Vote) and m.round == 1)
    pump.start()
    pump.run(limit=1000)
    assert len({node.adopted[Round(0)].tobytes() for node in pump.honest()}) == 2, "there were two groups"
    assert len(models(pump, LIAR)) == 1
    for node in pump.honest(LIAR):
        assert node.rounds[-1].outcome == Outcome.FULL
        assert node.rounds[-1].audit.startswith("refuted")
        assert np.allclose(node.adopted[Round(2)], mean(pump, tuple(range(8)), pump.initial), rtol=1e-3, atol=1e-2)
    assert claims(pump, LIAR) == {False}, "the liar is excluded, so nobody learns which model it has"


@pytest.mark.long_except("1")
@pytest.mark.parametrize("groups", [1, 2])
def test_nobody_claims_agreement_for_a_member_that_did_not_sign(groups: int) -> None:
    pump = Guarded(8, groups=groups, rounds=1)
    chain(pump, lambda s, r, m: s == LIAR and says(m, Adopted) and m.round == 1)
    pump.start()
    pump.run(limit=1000)
    assert claims(pump, LIAR) == {False}


@pytest.mark.long_except("False-4")
@pytest.mark.parametrize("members", [4, 8])
@pytest.mark.parametrize("restarts", [False, True])
def test_who_was_away_ends_with_the_same_model_and_all_know(members: int, restarts: bool) -> None:
    pump, away = Guarded(members, rounds=3), members - 1
    pump.start()
    pump.run(until=lambda: pump.nodes[away].machine.round >= 2)
    if restarts:
        pump.kill(away)
    for other in range(away):
        pump.part(away, other)
    pump.run(until=lambda: pump.nodes[0].machine.round > 3)
    if restarts:
        pump.restart(away, pump.nodes[away].resume())
    else:
        for other in range(away):
            pump.join(away, other)
    pump.run(limit=1000)
    assert len(models(pump)) == 1
    assert claims(pump) == {True}
