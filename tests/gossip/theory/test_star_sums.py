"""The figures of stars agree with the draw of real members, and with linear algebra in floating point."""

import networkx as nx
import numpy as np
import pytest

from p2pfl.core.ids import Round
from p2pfl.gossip.group.grouping import stars
from p2pfl.gossip.overlay.topology import overlay
from p2pfl.gossip.theory.star_sums import MAX_SOLVED, rounds_until_solved, star_sums


def solved_in_floats(rounds, n):
    models, seen = np.zeros((n, n)), []
    for count, drawn in enumerate(rounds, 1):
        models += np.eye(n)
        for _, members in drawn:
            models[list(members)] = models[list(members)].mean(0)
            if 0 in members:
                seen.append(models[0, 1:].copy())
        if seen and np.diag(np.linalg.pinv(seen, 1e-11) @ seen).max() > 1 - 1e-11:
            return count
    return None


@pytest.mark.parametrize(("name", "n"), [("ring", 8), ("torus", 9), ("exponential", 8), ("complete", 5)])
def test_an_update_is_solved_when_least_squares_recovers_it(name, n):
    for seed in range(3):
        rounds = [stars(bytes([seed]), Round(number), overlay(name, n, 0), 1, 3) for number in range(30)]
        assert rounds_until_solved(rounds, n, [0]).get(0) == solved_in_floats(rounds, n)


@pytest.mark.parametrize(("name", "whole_share"), [("torus", 10 / 16), ("exponential", 8 / 16)])
def test_filling_puts_nine_of_ten_into_a_sum_and_reveals_more(name, whole_share):
    whole, filled = (star_sums(overlay(name, 16, 0), 1, least) for least in (None, 3))
    assert whole.share == pytest.approx(whole_share)
    assert filled.share > 0.9
    assert len(filled.smallest) == 3 < len(whole.smallest)
    assert filled.solved_earliest <= filled.solved_after < whole.solved_after


def test_large_graphs_are_not_solved_and_small_stars_have_no_sums():
    assert star_sums(overlay("complete", MAX_SOLVED + 1, 0), 1, 3).examined_rounds == 0
    assert star_sums(overlay("ring", 8, 0), 2, 4) is None


def test_the_figure_is_that_of_the_first_member_that_succeeds():
    graph = nx.convert_node_labels_to_integers(nx.florentine_families_graph())
    firsts = []
    for seed in range(9):
        rounds = [stars(bytes([seed]), Round(number), graph, 1, 3) for number in range(10)]
        firsts.append(min(rounds_until_solved(rounds, len(graph), [member]).get(member, 11) for member in graph))
    assert star_sums(graph, 1, 3).solved_after == pytest.approx(np.median(firsts), abs=1)
