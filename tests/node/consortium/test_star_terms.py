"""New jobs on a graph fill their stars, and members are told what that costs."""

import re
from unittest.mock import Mock

import numpy as np
import pytest

import p2pfl
from p2pfl.commands.text.charter import describe_charter
from p2pfl.core.terms import AveragingTerms
from p2pfl.node.charter.draft_settings import with_settings
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.jobs.training.draft_releases import fitted_to_releases
from p2pfl.node.jobs.training.star_price import star_price, starless_warnings
from p2pfl.web.language import reword
from p2pfl.web.verdict import training_verdict
from tests.living import BANKS, make_consortium
from tests.node.consortium.offline import Offline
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


@pytest.mark.parametrize(("release", "stars"), [("0.4.0", None), ("0.5.0", "filled")])
def test_an_older_member_gets_whole_stars(tmp_path, release, stars):
    draft = draft_charter(tmp_path, "x", "quadratics", {"averaging": {"topology": "torus"}})
    told = []
    fitted = fitted_to_releases(draft, Mock(invited=("bank",), releases={"bank": release}, tell=told.append))
    assert fitted.averaging.stars == stars
    assert any("averaging.stars is left out" in line for line in told) == (stars is None)


def on_graph(members, rounds=50, **averaging):
    return charter_for(members, 4, rounds=rounds).model_copy(update={"averaging": AveragingTerms(**averaging)})


def test_the_proposer_is_warned_and_approvers_see_the_price(tmp_path):
    banks = Offline(make_consortium(tmp_path, BANKS[:4]))
    told = []
    terms = {"averaging": {"topology": "ring"}, "training": {"rounds": 1}}
    p2pfl.save_model({"w": np.ones(4, np.float32)}, tmp_path / "start.safetensors")
    job = banks["bank-a"].propose(task="script", start=str(tmp_path / "start.safetensors"), tell=told.append, **terms)
    assert "up to 100%, a member is in no star in any round" in "\n".join(told)
    for shown in (
        job.summary().others_learn,
        str([each for each in training_verdict(job.terms()).facts if each.is_prominent]),
    ):
        assert "the smallest sum has 3 members, and 75% of the members are in a sum" in shown
        assert "constant update after about 4 rounds" in shown
        assert "a higher averaging.colluders" in shown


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
    for text in (*star_price(charter), *starless_warnings(charter)):
        assert not re.search(r"[a-z]+ [a-z]+", reword("zh", text))
