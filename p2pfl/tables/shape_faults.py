"""Finds the faults of a table's header and its ragged rows, before any cell is parsed."""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from difflib import get_close_matches

from p2pfl.tables.advice import rename_advice
from p2pfl.tables.columns import Columns
from p2pfl.tables.faults import Fault, quoted, rows_text


def shape_faults(columns: Columns, wanted: Collection[str]) -> Iterator[Fault]:
    """Yield what is wrong with the rows' lengths and with the header."""
    if columns.ragged:
        advice = "correct that first; quotes may be missing around a cell"
        yield Fault(f"more or fewer cells than the header in {rows_text(columns.ragged)}", advice)
    if not len(columns):
        yield Fault("has no rows below the header")
    yield from name_faults(columns.names, wanted)


def name_faults(names: Sequence[str], wanted: Collection[str]) -> Iterator[Fault]:
    """Yield a fault for each wanted column that is not once among the names of a file's columns."""
    counts = Counter(names)
    spare = sorted(counts.keys() - set(wanted))
    for name in wanted:
        if counts[name] > 1:
            yield Fault(f"column {name!r} occurs twice", "rename one", column=name)
        elif not counts[name]:
            similar = _similar_name(name, spare)
            question = "add it, or" if similar is None else f"is it {quoted(similar)}?"
            yield Fault(f"there is no column {name!r}", f"{question} {rename_advice(name, similar)}", column=name)


def _similar_name(name: str, names: Sequence[str]) -> str | None:
    """Return the one of `names` that is most like `name`, whatever the letter case; None if none is close."""
    lowered = [each.lower() for each in names]
    matches = get_close_matches(name.lower(), lowered, n=1)
    return names[lowered.index(matches[0])] if matches else None
