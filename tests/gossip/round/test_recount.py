"""Results that checksums did not settle are compared with the uploads: a death lets no false sum through."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.ids import Round
from p2pfl.core.statements import Challenge, Content, Products, Recount, Vote
from p2pfl.gossip.round.outcome import Outcome
from tests.gossip.round.false_sums import added
from tests.gossip.round.liars import Federation, Protected, is_upload
from tests.gossip.tampering import chain, die_at, mean, observe, says

LIAR = 1


@pytest.mark.parametrize("kind", [Vote, Challenge, Products])
@pytest.mark.parametrize("change_clip", [None, 64.0])
def test_where_a_survivor_dies_before_the_check_the_sums_are_compared_with_the_uploads(
    monkeypatch: pytest.MonkeyPatch, kind: type, change_clip: float | None
) -> None:
    monkeypatch.setattr(Protected, "change_clip", change_clip)
    pump = Protected(4, rounds=1)
    die_at(pump, 2, kind)
    pump.start()
    pump.run_rounds(1)
    for node in pump.honest():
        assert (node.rounds[0].outcome, node.rounds[0].audit) == (Outcome.FULL, "compared")
        assert change_clip is not None or pump.holds(node, 0, 1, 2, 3)


def test_a_false_sum_beside_a_death_costs_its_chunk_and_nothing_else() -> None:
    pump = Protected(4, rounds=1, lies={LIAR: added(4, 77)})
    die_at(pump, 3, Vote)
    pump.start()
    pump.run_rounds(1, LIAR)
    for node in pump.honest(LIAR):
        assert (node.rounds[0].outcome, node.rounds[0].audit) == (Outcome.PARTIAL, "refuted, lost")
        wrong = node.adopted[Round(0)] - mean(pump, (0, 1, 2, 3), pump.initial)
        assert np.abs(np.delete(wrong, range(2, 4))).max() < 1e-2, "only that chunk is lost"


def test_a_false_sum_whose_deputy_was_left_out_is_not_adopted() -> None:
    """Nobody but the liar has its upload, so it hides the error in its own checksum."""
    pump = Protected(8, rounds=1, lies={LIAR: added(4, 77)})
    pump.covers = True
    chain(pump, lambda s, r, m: s == 2 and is_upload(m))
    pump.start()
    pump.run_rounds(1, LIAR)
    for node in pump.honest(LIAR):
        outcome = Outcome.LATE if node is pump.nodes[2] else Outcome.FULL
        assert (node.rounds[0].outcome, node.rounds[0].audit) == (outcome, "refuted, compared")
        assert pump.holds(node, 0, 1, 3, 4, 5, 6, 7)


def test_false_checksums_cost_no_chunk() -> None:
    pump = Protected(4, rounds=1)
    pump.slanders = frozenset({LIAR})
    pump.start()
    pump.run_rounds(1)
    for place, node in pump.nodes.items():
        assert (node.rounds[0].outcome, node.rounds[0].audit) == (Outcome.FULL, "refuted, agreed")
        assert pump.holds(node, 0, 1, 2, 3)
        assert all(note.endswith("so a member signed wrong checksums") for note in pump.notes(place))


def test_two_missing_uploads_of_living_members_excuse_no_unchecked_sum() -> None:
    """Two members tell no checksum of the liar's chunk, and their uploads reach nobody who compares it."""

    def without_checksum(said: Content) -> Content:
        if type(said) is not Products:
            return said
        return replace(said, products=(said.products[0], b"", *said.products[2:]))

    pump, unsure = Protected(8, rounds=1, lies={LIAR: added(4, 2**24)}), set()
    pump.lies_told = dict.fromkeys((6, 7), without_checksum)
    chain(pump, lambda s, r, m: s in (6, 7) and r != LIAR and is_upload(m) and m.chunk == LIAR)
    chain(pump, lambda s, r, m: r in (6, 7) and says(m, Products) and m.statement.signer == r, required=False)
    observe(pump, lambda s, r, m: says(m, Recount) and unsure.add(m.statement.content.unchecked))
    pump.start()
    pump.run_rounds(1, LIAR, 6, 7)
    assert 1 << LIAR in unsure
    assert {node.rounds[0].outcome for node in pump.honest(LIAR, 6, 7)} == {Outcome.PARTIAL}


def two_deaths(**more):
    """Return a federation in which two survivors die before the check, so that nobody can compare a sum."""
    pump = Federation(8, rounds=2, **more)
    die_at(pump, 3, Challenge)
    die_at(pump, 6, Challenge)
    return pump


def test_beside_two_deaths_no_unchecked_sum_counts_and_the_next_round_is_full() -> None:
    pump = two_deaths(lies={LIAR: added(4, 2**24)})
    pump.start()
    pump.run(until=lambda: all(len(node.rounds) >= 2 for node in pump.honest(LIAR)), limit=1000)
    for node in pump.honest(LIAR):
        assert (node.rounds[0].outcome, node.rounds[0].audit) == (Outcome.PARTIAL, "lost")
        assert np.array_equal(node.adopted[Round(0)][2:4], pump.initial[2:4])
        assert node.rounds[1].outcome == Outcome.FULL
    assert pump.now < 10, "nobody waits for comparisons that cannot come"
