"""The choice of forwarders."""

from itertools import pairwise
from typing import Any

import networkx as nx
import pytest

from p2pfl.gossip.paths import MAX_FORWARDERS, REMEMBERED_SECONDS, Paths


def view(graph: nx.Graph, me: Any) -> Any:
    paths = Paths(me)
    for member in graph:
        paths.set_neighbors(member, graph[member])
    return paths


def chains(*texts: str) -> Any:
    return view(nx.Graph(link for text in texts for link in pairwise(text)), "a")


def test_the_first_path_is_a_shortest_one() -> None:
    graph = nx.florentine_families_graph()
    for me in graph:
        paths = view(graph, me)
        for target in set(graph) - {me}:
            assert [me, *paths.choose(target), target] in nx.all_shortest_paths(graph, me, target)


def test_a_link_needs_both_ends() -> None:
    paths = chains("abcz", "ax")
    paths.set_neighbors("x", "az")
    assert paths.choose("z") == ("b", "c")
    paths.set_neighbors("b", "a")
    assert paths.choose("z") is None
    assert paths.links() == {("a", "b"), ("a", "x")}


def test_the_next_path_shares_the_fewest_forwarders_and_only_for_that_target() -> None:
    paths = chains("abcz", "bdez", "cy", "ey")
    paths.failed("z", ("b", "c"), 0)
    assert paths.choose("z") == ("b", "d", "e")
    assert paths.choose("y") == ("b", "c")


@pytest.mark.parametrize(("pause", "third"), [(1, ("d", "e")), (REMEMBERED_SECONDS + 1, ("b",))])
def test_two_bad_paths_do_not_take_turns_and_nobody_is_banned(pause: float, third: tuple[str, ...]) -> None:
    paths = chains("abz", "acz", "adez")
    for now in (0, pause):
        paths.failed("z", paths.choose("z"), now)
    assert paths.choose("z") == third


def test_a_restart_of_the_target_does_not_count_against_its_path() -> None:
    paths = chains("abz", "adez")
    paths.failed("z", ("b",), 0)
    paths.set_neighbors("z", "")
    paths.set_neighbors("z", "be")
    assert paths.choose("z") == ("b",)


def test_the_longest_path_joins_the_ends_of_64_members() -> None:
    paths = view(nx.path_graph(65), 0)
    assert len(paths.choose(63)) == MAX_FORWARDERS
    assert paths.choose(64) is None
