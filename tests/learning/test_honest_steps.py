"""The step limit covers all kinds of charters, and leaves room for what honest members do under them."""

import pytest

from p2pfl.demo.run import DemoSettings, prepare_demo
from p2pfl.node.peer import Peer


@pytest.mark.parametrize(
    ("settings", "step"),
    [
        ({}, 1.0),
        ({"bits": 8}, 1.0),
        ({"task": "tabular", "patience": 5}, 6.0),
        ({"topology": "ring", "masks": False}, 1.0),
    ],
    ids=str,
)
def test_a_peer_limits_its_model_and_nothing_behind_it(tmp_path, settings, step):
    federation = prepare_demo(tmp_path / "run", DemoSettings(peers=4, liar="none", **settings))
    peer = Peer.prepare(federation.homes[0])
    limit = peer.plan.step_limit
    assert limit.step == pytest.approx(step, rel=0.02)
    assert limit.values == peer.federation.charter.model.parameters
    assert limit.has_statistics == ("task" in settings)
