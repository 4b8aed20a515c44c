"""docs/reference/files.md names the fields of all events; tests/test_cli.py checks the keys that commands print."""

import re
from collections.abc import Iterable
from dataclasses import fields
from pathlib import Path
from typing import Any

from p2pfl.core.trace import Event, RoundEnded

PAGE = (Path(__file__).resolve().parents[2] / "docs/reference/files.md").read_text("utf-8")


def names_of(kind: Any) -> list[str]:
    """Return the names of a class's fields."""
    return list(kind.model_fields) if hasattr(kind, "model_fields") else [field.name for field in fields(kind)]


def row_of(name: str, page: str = PAGE) -> list[str]:
    """Return the keys in the row that begins with `name`."""
    row = page.partition(f"\n| {name} | ")[2].partition("\n")[0]
    return re.findall(r"`(\w+)`", row.partition(" | ")[0])


def test_events_of_the_trace_have_the_listed_fields() -> None:
    events: Iterable[Any] = Event.__args__
    trace = PAGE.partition("\n## Trace\n")[2]
    for event in events:
        if event is not RoundEnded:
            assert row_of(f"`{event.name}`", trace) == names_of(event)
    table = trace.partition("| field of `round` | meaning |\n")[2].partition("\n\n")[0]
    listed = [key for row in table.splitlines()[1:] for key in re.findall(r"`(\w+)`", row.split("|")[1])]
    assert sorted(listed) == sorted(names_of(RoundEnded))
