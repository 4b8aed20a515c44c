"""docs/reference/json.md names the keys of what programs read; tests/test_cli.py checks those of commands."""

import re
from collections.abc import Iterable
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest

from p2pfl.commands.topology.report import Mode
from p2pfl.commands.topology.schedule_report import ScheduleReport
from p2pfl.core.trace import Event, RoundEnded
from p2pfl.crypto.charter.diff import Difference
from p2pfl.node.disk.spending import Spending, Spendings
from p2pfl.node.doctor.findings import Finding
from p2pfl.node.monitoring.status import CharterStatus, DiskStatus, ModelStatus
from p2pfl.node.monitoring.status_file import LastRound, Progress
from p2pfl.report.summary import PeerSummary, Summary

PAGE = (Path(__file__).resolve().parents[2] / "docs" / "reference/json.md").read_text("utf-8")
OBJECTS = {
    "`terms` and `signatures` of `charter diff`, each": Difference,
    "`findings` of `doctor`, each": Finding,
    "`charter` of `status`": CharterStatus,
    "`peer` of `status`": Progress,
    "`last` of `peer`": LastRound,
    "`model` of `status`": ModelStatus,
    "`disk` of `status`": DiskStatus,
    "`spent` of `privacy`, `privacy` of `status`": Spendings,
    "`member` and `example` of `spent`": Spending,
    "`modes` of `topology`, each": Mode,
}


def names_of(kind: Any) -> list[str]:
    """Return the names of a class's fields."""
    return list(kind.model_fields) if hasattr(kind, "model_fields") else [field.name for field in fields(kind)]


def row_of(name: str, page: str = PAGE) -> list[str]:
    """Return the keys in the row that begins with `name`."""
    row = page.partition(f"\n| {name} | ")[2].partition("\n")[0]
    return re.findall(r"`(\w+)`", row.partition(" | ")[0])


@pytest.mark.parametrize("name", OBJECTS)
def test_objects_have_the_listed_keys(name: str) -> None:
    assert row_of(name) == names_of(OBJECTS[name])


def test_events_of_the_trace_have_the_listed_fields() -> None:
    events: Iterable[Any] = Event.__args__
    trace = PAGE.partition("\n### Trace\n")[2]
    for event in events:
        if event is not RoundEnded:
            assert row_of(f"`{event.name}`", trace) == names_of(event)
    table = trace.partition("| field of `round` | meaning |\n")[2].partition("\n\n")[0]
    listed = [key for row in table.splitlines()[1:] for key in re.findall(r"`(\w+)`", row.split("|")[1])]
    assert sorted(listed) == sorted(names_of(RoundEnded))


@pytest.mark.parametrize(("start", "kind", "added"), [
    ("The run in numbers:", Summary, set()),
    ("Each of `peers` in `summary.json` has", PeerSummary, {"gain"}),
    ("Topologies that only the\n  convergence lab has print", ScheduleReport, set()),
])  # fmt: skip
def test_other_keys_are_listed(start: str, kind: type, added: set[str]) -> None:
    sentence = PAGE.partition(start)[2].partition(".")[0]
    assert {*re.findall(r"`(\w+)`", sentence)} == {*names_of(kind), *added}
