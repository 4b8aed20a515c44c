"""An own algorithm gets the round from `local.context`, as the manual's example does, on both engines."""

import math
from pathlib import Path

import pytest

from p2pfl import Scenario, simulate
from p2pfl.core.errors import InvalidConfig

EXAMPLE = (Path(__file__).parents[2] / "examples/own/falling_step.py").read_text()
SLOPE = """
import torch, p2pfl

class Slope(p2pfl.Task):
    def model(self):
        return torch.nn.Linear(1, 1, bias=False)

    def data(self, settings):
        examples = p2pfl.Examples(torch.ones(8, 1), torch.ones(8, 1))
        return p2pfl.Data(examples, examples)

    def loss(self, outputs, targets):
        return -outputs.mean()

    def metrics(self, outputs, targets):
        return {}
"""


def moves(source, engine, tmp_path):
    """Return how far the mean model moves in each of four rounds, with a gradient that is always -1."""
    (tmp_path / "own.py").write_text(source)
    (tmp_path / "slope.py").write_text(SLOPE)
    scenario = Scenario(
        peers=4, engine=engine, data={"task": f"{tmp_path}/slope.py:Slope", "partition": "iid"},
        training={"algorithm": f"{tmp_path}/own.py:FallingStep", "rounds": 4, "local_steps": 1, "learning_rate": 0.1},
        averaging={"topology": "ring"},
    )  # fmt: skip
    return list(simulate(scenario, observe=lambda state: {"place": state.mean[0]}).frame["place"].diff()[1:])


@pytest.mark.parametrize("engine", ["dense", "simnet"])
def test_the_manuals_step_falls_with_the_round(engine, tmp_path):
    assert moves(EXAMPLE, engine, tmp_path) == pytest.approx([0.1 / math.sqrt(t) for t in (1, 2, 3, 4)], abs=1e-6)


@pytest.mark.parametrize("engine", ["dense", "simnet"])
def test_it_may_depend_on_the_number_of_rounds(engine, tmp_path):
    source = EXAMPLE.replace("math.sqrt(local.context.round + 1)", "local.context.rounds")
    assert moves(source, engine, tmp_path) == pytest.approx([0.025] * 4, abs=1e-6)


def test_real_peers_refuse_to_tell_the_round_after_the_averaging(tmp_path):
    source = EXAMPLE.replace('- state["step"]', '- state["step"] * (local.context.round < 100)')
    with pytest.raises(InvalidConfig, match=r"local\.context only in propose"):
        moves(source, "simnet", tmp_path)
