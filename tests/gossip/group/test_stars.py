"""Stars are disjoint and the same for all members, and every peer is in one often enough."""

from itertools import combinations

import networkx as nx
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import Round
from p2pfl.core.terms import AveragingTerms, PrivacyTerms
from p2pfl.gossip.group.feasibility import averaging_faults
from p2pfl.gossip.group.grouping import max_star_colluders, stars
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.overlay.topology import named_edges, overlay
from p2pfl.gossip.round.rules import max_colluders, tolerates
from tests.pump import ANY_SIZE, charter_for


@settings(max_examples=60, deadline=None)
@given(
    name=st.sampled_from(ANY_SIZE),
    n=st.integers(3, 40),
    colluders=st.integers(0, 3),
    round=st.integers(0, 1000),
)
def test_stars_are_closed_neighborhoods_three_hops_apart_that_tolerate_the_colluders(
    name: str, n: int, colluders: int, round: int
) -> None:
    graph = overlay(name, n, 0)
    drawn = stars(b"beacon", Round(round), graph, colluders)
    assert drawn == stars(b"beacon", Round(round), graph, colluders)
    for center, members in drawn:
        assert members == tuple(sorted({center, *graph[center]}))
        assert len(members) >= max(3, colluders + 2)
        assert max_colluders(len(members)) >= colluders
    for (one, ours), (other, theirs) in combinations(drawn, 2):
        assert nx.shortest_path_length(graph, one, other) >= 3
        assert set(ours).isdisjoint(theirs)
    taken = {member for _, members in drawn for member in members}
    for node in graph:  # no further star would fit in
        around = {node, *graph[node]}
        fits = len(around) >= max(3, colluders + 2) and max_colluders(len(around)) >= colluders
        assert not (fits and around.isdisjoint(taken))


@pytest.mark.parametrize(("name", "n"), [("torus", 12), ("torus", 25), ("exponential", 13), ("random-regular", 20)])
def test_everybody_is_in_a_star_in_at_least_half_of_the_rounds(name: str, n: int) -> None:
    rounds = 300
    counts = dict.fromkeys(range(n), 0)
    centers = dict.fromkeys(range(n), 0)
    for number in range(rounds):
        for center, members in stars(b"fair", Round(number), overlay(name, n, 0), 1):
            centers[center] += 1
            for member in members:
                counts[member] += 1
    assert min(counts.values()) >= rounds / 2
    assert min(centers.values()) >= rounds / n / 3


@pytest.mark.parametrize(
    ("name", "n", "tolerated"),
    [("ring", 8, 1), ("torus", 12, 2), ("path", 5, 1), ("path", 2, None), ("complete", 8, 3)],
)
def test_how_many_colluders_stars_tolerate_follows_from_the_degrees(name: str, n: int, tolerated: int | None) -> None:
    assert max_star_colluders(overlay(name, n, 0)) == tolerated


def test_more_colluders_than_stars_tolerate_are_refused_with_the_number_allowed() -> None:
    averaging = AveragingTerms(topology="ring", colluders=2)
    (fault,) = averaging_faults(8, averaging, overlay("ring", 8, 0))
    assert (
        "averaging.colluders is 2, but the stars of the overlay ring, of 3 members or more, tolerate at most 1" in fault
    )
    assert not averaging_faults(8, AveragingTerms(topology="ring"), overlay("ring", 8, 0))
    (fault,) = averaging_faults(4, AveragingTerms(topology="edges", edges=(("a", "b"),)), nx.Graph([(0, 1), (2, 3)]))
    assert "they can never be in a star of three" in fault


def test_stars_larger_than_a_sum_are_refused() -> None:
    assert not averaging_faults(64, AveragingTerms(topology="complete"), overlay("complete", 64, 0))
    (fault,) = averaging_faults(65, AveragingTerms(topology="complete"), overlay("complete", 65, 0))
    assert "stars of 65 members, but a sum can have at most 64" in fault


def test_a_peer_in_no_star_has_terms_for_itself_alone_and_others_share_their_center_s() -> None:
    charter = charter_for(12, 4, topology="torus")
    plans = [GroupPlan.for_peer(charter, peer) for peer in charter.roster()]
    for number in map(Round, range(3)):
        centers = dict(stars(plans[0].beacon, number, plans[0].graph, 1))
        for plan in plans:
            terms = plan.terms(number)
            if terms.center is None:
                assert terms.group == (plan.me,)
                assert not any(plan.me in members for members in centers.values())
            else:
                assert terms.group == centers[terms.center]
                assert terms.aggregators(terms.group) == (terms.center,)
                assert not terms.allows([member for member in terms.group if member != terms.center])


def test_named_edges_are_checked_against_the_members() -> None:
    names = ("ant", "bee", "cat", "dog")
    graph = named_edges(names, (("bee", "ant"), ("bee", "cat"), ("cat", "dog")))
    assert sorted(map(sorted, graph.edges)) == [[0, 1], [1, 2], [2, 3]]
    with pytest.raises(
        InvalidConfig, match=r"averaging.edges: eel is not a member; the members are ant, bee, cat, dog"
    ):
        named_edges(names, (("ant", "eel"),))
    with pytest.raises(InvalidConfig, match=r"averaging.edges: no path leads from dog to the others"):
        named_edges(names, (("ant", "bee"), ("bee", "cat")))


@pytest.mark.parametrize(("name", "n", "degree"), [("torus", 9, 4), ("torus", 12, 4), ("hypercube", 8, 3)])
def test_grids_and_cubes_have_the_degree_that_they_should(name: str, n: int, degree: int) -> None:
    graph = overlay(name, n, 0)
    assert {each for _, each in graph.degree} == {degree}
    assert sorted(graph) == list(range(n))
    assert nx.is_connected(graph)


@pytest.mark.parametrize(("name", "n"), [("torus", 7), ("torus", 8), ("hypercube", 12)])
def test_numbers_that_no_grid_or_cube_has_are_refused(name: str, n: int) -> None:
    with pytest.raises(InvalidConfig, match="choose exponential"):
        overlay(name, n, 0)


@settings(max_examples=60, deadline=None)
@given(name=st.sampled_from(ANY_SIZE), n=st.integers(3, 40), colluders=st.integers(0, 4), least=st.integers(3, 5))
def test_filling_adds_disjoint_stars_that_are_large_enough(name: str, n: int, colluders: int, least: int) -> None:
    graph = overlay(name, n, 0)
    whole = stars(b"beacon", Round(0), graph, colluders)
    filled = stars(b"beacon", Round(0), graph, colluders, least)
    assert filled[: len(whole)] == whole
    assert filled == whole or AveragingTerms(topology=name).can_fill_stars
    for center, members in filled[len(whole) :]:
        assert {center} <= set(members) <= {center, *graph[center]}
        assert len(members) >= least
        assert tolerates(len(members), colluders)
    summed = [member for _, members in filled for member in members]
    assert len(summed) == len(set(summed))


@pytest.mark.parametrize(
    ("draw", "survivors", "sizes"),
    [(None, 3, {5}), ("whole", 3, {5}), ("filled", 3, {3, 4, 5}), ("filled", 4, {4, 5})],
)
def test_only_a_charter_that_asks_has_smaller_stars_and_none_is_too_small_for_its_noise(draw, survivors, sizes) -> None:
    terms = {
        "averaging": AveragingTerms(topology="torus", stars=draw),
        "privacy": PrivacyTerms(noise=9.0, epsilon=8.0, survivors=survivors),
    }
    charter = charter_for(25, 4).model_copy(update=terms)
    plan = GroupPlan.for_peer(charter, charter.roster()[0])
    drawn = [terms for number in range(20) for terms in plan.all_terms(Round(number))]
    assert {len(terms.group) for terms in drawn} == sizes
    assert all(terms.allows(terms.group) for terms in drawn)
