"""Drafts a job's table from the proposer's file, and from the terms that the proposer has written in `task.table`.

Written classes, values or a range take the place of the column's summary before anything is drafted. So it does not
matter what the proposer's own rows hold there: one value, none, or another kind.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.core.table_terms import ColumnTerms, TargetTerms
from p2pfl.tables.draft import NoDraft, TableDraft, draft_columns
from p2pfl.tables.matching import folded
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.summary import ColumnSummary, Described, describe_table
from p2pfl.tables.table import target_column

WRITE_TARGET = """write what all members have: --set 'task.table.target.classes=["A", "B"]', or its low and high"""
WRITE_COLUMN = "write what all members have in task.table.columns.NAME: low and high, or values"


def draft_around(written: Mapping[str, Any], path: Path, target: str, options: ReadOptions) -> TableDraft:
    """Propose terms from a table, in which each column has the kind that `written` gives it.

    Args:
        written: some keys of `TableTerms`. The caller still has to lay them over the draft.
        path: the proposer's table.
        target: the column to predict.
        options: how to read the table.

    Raises:
        InvalidConfig: the file cannot be read, a written term is wrong, or one more is needed.
    """
    defined = _defined_columns(written, target)
    described = _with_defined(describe_table(path, target, options), defined, target)
    try:
        draft = draft_columns({str(path): described}, target)
    except NoDraft as error:
        advice = WRITE_TARGET if error.is_of_target else WRITE_COLUMN
        raise InvalidConfig(error.problem, advice=advice, settings=error.settings, brief=error.brief) from error
    review = [note for note in draft.review if note.column not in defined or not _is_about_guess(note)]
    review += [
        Note("review", f"has one value in your table; {WRITE_COLUMN}", name)
        for name, column in described.summary.columns.items()
        if name in draft.terms.columns and name not in defined and len(column.values) == 1 and not column.rare
    ]
    return TableDraft(draft.terms, tuple(review))


def _defined_columns(written: Mapping[str, Any], target: str) -> dict[str, ColumnTerms]:
    """Return the columns, the target among them, whose written terms say what they hold without any draft."""
    defined = {}
    columns = written.get("columns")
    for name, terms in columns.items() if isinstance(columns, Mapping) else ():
        if name != target and (keys := _defining_keys(terms, "values")):
            kind = "category" if "values" in keys else "number"
            defined[name] = validate(ColumnTerms, {"kind": kind, **keys}, f"the job: task.table.columns.{name}")
    if keys := _defining_keys(written.get("target"), "classes"):
        defined[target] = target_column(validate(TargetTerms, {"column": target, **keys}, "the job: task.table.target"))
    return defined


def _defining_keys(terms: object, list_key: str) -> dict[str, Any]:
    """Return a column's written list or whole range; nothing if it has neither."""
    for keys in ((list_key,), ("low", "high")):
        if isinstance(terms, Mapping) and all(key in terms for key in keys):
            return {key: terms[key] for key in keys}
    return {}


def _with_defined(described: Described, defined: Mapping[str, ColumnTerms], target: str) -> Described:
    """Return the summary as if the table held what the defined columns say."""
    columns = dict(described.summary.columns)
    spellings = {folded(name): name for name in columns}
    for name, terms in defined.items():
        spelling = name if name in columns else spellings.get(folded(name), name)
        if name == target and spelling not in columns:
            continue  # The draft refuses that, and lists the columns.
        own = columns.pop(spelling, None) if spelling != name else columns.get(name)
        # How the proposer writes dates and missing values still holds.
        kept = {} if own is None else {"notation": own.notation, "currency": own.currency, "codes": own.codes}
        values = terms.values or ()
        summary = ColumnSummary(kind=terms.kind, low=terms.low, high=terms.high, values=values)
        columns[name] = summary.model_copy(update={**kept, "exact": values})
    return Described(described.summary.model_copy(update={"columns": columns}), described.notes)


def _is_about_guess(note: Note) -> bool:
    """Return whether a note is about a column's drafted kind, range or values, which written terms make void."""
    return note.kind in ("target", "outside_draft") or note.setting in ("kind", "values")
