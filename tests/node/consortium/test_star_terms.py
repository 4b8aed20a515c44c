"""New jobs on a graph fill their stars, and members are told what that costs."""

from unittest.mock import Mock

import pytest

from p2pfl.node.charter.draft_settings import with_settings
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.jobs.training.draft_releases import fitted_to_releases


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
