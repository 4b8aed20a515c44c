"""The loop's position has one writer, and keeps its stored form."""

import ast
from dataclasses import fields
from pathlib import Path

import pytest

from p2pfl.script import position
from p2pfl.script.position import Position


def writes_position(source):
    """Whether it assigns to a field of `Position`, on another object than `self`."""
    names = {field.name for field in fields(Position)}
    if not any(f".{name}" in source for name in names):
        return False
    stores = [
        node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Attribute) and type(node.ctx) is ast.Store
    ]
    return any(node.attr in names and ast.unparse(node.value) != "self" for node in stores)


def test_no_other_file_writes_the_position():
    assert writes_position("self._rounds.steps.done += 1")
    assert writes_position("where = session.position\nwhere.owes_last_pass, other = True, 0")
    package = Path(position.__file__).parent
    assert [path.name for path in package.rglob("*.py") if writes_position(path.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize(
    "stored",
    [
        {},
        {"steps": 0},
        {"steps": 7, "changes_late": True, "batches": [{"drawn": 3}]},
        {"steps": 1, "epoch": [{"round": 4}], "in_epoch": True},
        {"steps": 2, "epoch": [{"round": 5}], "in_epoch": False},
    ],
)
def test_the_position_keeps_the_keys_of_released_versions(stored):
    restored = Position(sent_steps=9, in_epoch=True, changes_late=True, epoch_places=[], batch_places=[])
    restored.load_state_dict(stored)
    assert restored.state_dict() == stored
