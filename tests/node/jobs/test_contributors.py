"""Whose data is in a model."""

from dataclasses import replace

from p2pfl.core.trace import RoundEnded
from p2pfl.node.jobs.training.contributors import Contributors

GOSSIP = RoundEnded(round=0, seconds=1.0, heard=("b",), absent={}, loss=1.0, spread=0.0, settling=False)


def test_only_sums_with_steps_count_and_a_restart_forgets_none(tmp_path):
    seen = Contributors(tmp_path / "first.json", "a")
    for round, (who, outcome, steps) in enumerate(
        [("b", "late", 2), ("c", "void", 2), ("d", "full", 2), ("e", "full", 0)]
    ):
        seen.note(replace(GOSSIP, round=round, heard=(who,), outcome=outcome, group_steps=steps))
    again = Contributors(tmp_path / "first.json", "a")
    assert (again.before(2), again.before(9)) == (["b"], ["a", "b", "d"])


def test_neighbors_count_on_a_fixed_graph(tmp_path):
    seen = Contributors(tmp_path / "first.json", "a")
    seen.note(GOSSIP)
    assert seen.before(1) == ["a", "b"]
