"""New jobs on a graph fill their stars, and members are told what that costs."""

import re

import networkx as nx
import numpy as np
import pytest

import p2pfl
from p2pfl.commands.text.charter import describe_charter
from p2pfl.core.terms import AveragingTerms, PrivacyTerms
from p2pfl.gossip.group.feasibility import topology_faults
from p2pfl.node.charter.draft_settings import with_settings
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.jobs.training.star_price import clipped_weights, graph_warnings, star_price, starless_warnings
from p2pfl.web.language import reword
from p2pfl.web.verdict import training_verdict
from tests.living import BANKS, make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.ring_drafts import ring_draft
from tests.pump import charter_for


@pytest.mark.parametrize(
    ("averaging", "stars"),
    [
        ({"topology": "torus"}, "filled"),
        ({"topology": "torus", "stars": "whole"}, "whole"),
        ({"topology": "torus", "masks": "off"}, None),
        ({"topology": "ring"}, None),
        ({}, None),
    ],
)
def test_new_and_edited_drafts_fill_stars_where_that_changes_the_draw(tmp_path, averaging, stars):
    draft = draft_charter(tmp_path, "x", "quadratics", {"averaging": averaging})
    changes = [f"averaging.{key}={value}" for key, value in averaging.items()]
    edited = with_settings(draft_charter(tmp_path, "x", "quadratics", {}), {}, changes)
    assert draft.averaging.stars == edited.averaging.stars == stars
    assert "stars" not in with_settings(draft, {}, ["averaging.topology=groups"]).terms()["averaging"]


def on_graph(members, rounds=50, **averaging):
    return charter_for(members, 4, rounds=rounds).model_copy(update={"averaging": AveragingTerms(**averaging)})


def test_the_proposer_is_warned_and_approvers_see_the_price(tmp_path):
    banks = Offline(make_consortium(tmp_path, BANKS[:4]))
    told = []
    terms = {"averaging": {"topology": "ring", "settle_rounds": 500}, "training": {"rounds": 1}}
    p2pfl.save_model({"w": np.ones(4, np.float32)}, tmp_path / "start.safetensors")
    job = banks["bank-a"].propose(task="script", start=str(tmp_path / "start.safetensors"), tell=told.append, **terms)
    assert "up to 100%, a member is in no star in any round" in "\n".join(told)
    for shown in (
        job.summary().others_learn,
        str([each for each in training_verdict(job.terms()).facts if each.is_prominent]),
    ):
        assert "the smallest sum has 3 members, and 75% of the members are in a sum" in shown
        assert "any member, and not only a neighbor, may closely estimate" in shown
        assert "the final averaging has no secure aggregation" in shown
        assert not re.search(r"after (about )?\d+", shown)


@pytest.mark.parametrize(("stars", "colluders", "smallest"), [(None, 1, 5), ("filled", 1, 3), ("filled", 2, 5)])
def test_a_charter_shows_the_smallest_sum_of_its_own_draw(stars, colluders, smallest):
    text = "\n".join(describe_charter(on_graph(16, topology="torus", stars=stars, colluders=colluders)))
    assert f"star of {smallest}:" in text
    assert f"the smallest sum has {smallest} members" in text


def test_the_advised_rounds_end_the_warning():
    (warning,) = starless_warnings(on_graph(8, rounds=3, topology="ring"))
    enough = int(re.search(r"train for (\d+) rounds", warning)[1])
    assert not starless_warnings(on_graph(8, rounds=enough, topology="ring"))
    assert not starless_warnings(on_graph(3, rounds=1, topology="ring"))
    assert not starless_warnings(on_graph(8, rounds=1, topology="ring", masks="off"))


@pytest.mark.parametrize("members", [3, 6])
def test_price_and_warning_have_their_chinese(members):
    charter = on_graph(members, rounds=2, topology="path")
    for text in (*star_price(charter).values(), *starless_warnings(charter)):
        assert not re.search(r"[a-z]+ [a-z]+", reword("zh", text))


def private_on(graph, survivors=None):
    charter = on_graph(len(graph))
    names = charter.names()
    terms = {
        "averaging": AveragingTerms(topology="edges", edges=tuple((names[a], names[b]) for a, b in graph.edges)),
        "training": charter.training.model_copy(update={"clip_norm": 1.0}),
        "privacy": PrivacyTerms(noise=2.0, epsilon=100.0, survivors=survivors),
    }
    return charter.model_copy(update=terms)


def test_only_stars_that_can_be_drawn_count_toward_a_refusal():
    assert not topology_faults(private_on(nx.star_graph(7), survivors=8))
    assert not topology_faults(private_on(nx.path_graph(5)))
    assert "have only 3 members" in topology_faults(private_on(nx.lollipop_graph(4, 2), survivors=4))[0]


def test_under_member_dp_the_weight_of_a_member_with_few_links_is_given():
    graph = nx.complete_graph(6)
    graph.add_edges_from([(0, 6), (1, 6)])
    charter = private_on(graph)
    rare = charter.names()[6]
    weight = clipped_weights(charter)[rare]
    assert weight == pytest.approx(3 / 7, abs=0.05)  # It is in the stars of three of the seven centers.
    (warning,) = graph_warnings(charter)
    assert f"weights: {rare} {weight:.0%}" in warning
    assert "member" not in reword("zh", warning)
    assert not list(graph_warnings(charter.model_copy(update={"privacy": None})))
    for even in (nx.cycle_graph(8), nx.star_graph(7)):
        assert not list(graph_warnings(private_on(even)))


@pytest.mark.parametrize(
    ("topology", "masks", "count"), [("path", "on", 1), ("path", "off", 1), ("complete", "on", 0), ("groups", "on", 0)]
)
def test_groups_are_advised_for_weights(topology, masks, count):
    warnings = list(graph_warnings(on_graph(4, topology=topology, masks=masks, weights="samples", samples_max=100)))
    assert sum(each.endswith("use --topology groups") for each in warnings) == count
    assert not any("member" in reword("zh", each) for each in warnings)


def test_a_job_that_does_not_settle_is_not_said_to_leak_by_it():
    assert "at the end" not in star_price(on_graph(8, topology="ring", settle_rounds=0))


def test_a_draft_has_the_last_sum_under_forwarding_or_on_request(tmp_path):
    assert ring_draft(tmp_path).has_last_sum
    assert ring_draft(tmp_path, forwarding=False, last_sum=True).has_last_sum
    for chosen in ({"forwarding": False}, {"last_sum": False}, {"masks": "off"}):
        edited = with_settings(ring_draft(tmp_path, **chosen), {}, ["training.rounds=3"])
        assert "last_sum" not in edited.terms()["averaging"]


def test_the_last_sum_follows_edits(tmp_path):
    assert with_settings(ring_draft(tmp_path, topology="groups"), {}, ["averaging.topology=ring"]).has_last_sum
    assert with_settings(ring_draft(tmp_path, forwarding=False), {}, ["forwarding=true"]).has_last_sum
    for change in ("forwarding=false", "averaging.topology=groups", "deadlines.training=0"):
        assert with_settings(ring_draft(tmp_path), {}, [change]).averaging.last_sum is None
    assert not with_settings(ring_draft(tmp_path), {"invited": [f"m{each}" for each in range(65)]}, []).has_last_sum


def with_last_sum(members, **averaging):
    charter = on_graph(members, rounds=2, topology="path", last_sum=True, protection=4, **averaging)
    return charter.model_copy(update={"deadlines": charter.deadlines.model_copy(update={"training": 60.0})})


def test_a_last_sum_that_cannot_be_made_is_refused():
    assert not topology_faults(with_last_sum(64))
    assert "at most 64" in topology_faults(with_last_sum(65))[0]
    assert "last_sum needs" in topology_faults(with_last_sum(4, masks="off"))[0]


def test_the_approval_says_that_one_member_can_force_settling():
    charter = with_last_sum(6, weights="samples", samples_max=100)
    at_end = star_price(charter)["if that fails"]
    assert re.search("one member can make it fail.*no secure aggregation", at_end)
    (warning,) = graph_warnings(charter)
    assert "has no forwarding" in warning
    assert "sum" not in reword("zh", f"{at_end}; {warning}")
