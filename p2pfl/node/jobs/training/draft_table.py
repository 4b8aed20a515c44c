"""Works out the terms of a proposed training's table: its target, its columns, and their ranges and scales.

The terms have two sources. With `--target`, they are *drafted* from the proposer's own table. Terms can also be
*written* by hand in the job's file, under `task.table`, and these override drafted ones. All invited members will see
the terms. So the proposer is told (`request.tell`) what they show of its table, and what to review.
"""

from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import merged, validate
from p2pfl.core.table_terms import TableTerms
from p2pfl.node.charter.noise_terms import SCALES_ARE_SEEN
from p2pfl.node.jobs.kind_inputs import Request, Values
from p2pfl.node.jobs.training.job_file import JobFile
from p2pfl.tables.draft import BATCH, draft_table, with_scales
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import options_of
from p2pfl.tables.table import read_table

MIN_BATCH = 8


def table_terms_for(request: Request, job_file: JobFile, *, has_noise: bool) -> TableTerms | None:
    """Return the table's terms; None if the job does not train on a table."""
    target = job_file.target
    if target is None and job_file.columns is not None:
        raise InvalidConfig("the job names columns, but not the one to predict; add --target")
    if target is None and job_file.task.table is None:
        return None
    written = job_file.task.table or {}
    drafted: dict[str, Any] = {}
    review: tuple[Note, ...] = ()  # what the proposer should look at in the draft
    if target is not None:
        drafted, review = _drafted_table(request, target, job_file.columns)
    terms = _overridden(drafted, written)

    # Numbers are standardized with means and deviations. With "session", the members compute these together when the
    # training begins. Noise would not cover those sums, so then they are fixed in the terms instead: "charter".
    terms.setdefault("scaling", "charter" if has_noise else "session")
    is_all_by_hand = target is None and "scaling" in written  # Then nothing is taken from the proposer's rows.
    if terms["scaling"] == "charter" and not is_all_by_hand:
        scaled = with_scales(terms, _path_of(request), options_of(request.dataset.data))
        if scaled != terms:
            review = (*review, Note("review", SCALES_ARE_SEEN))
        terms = scaled

    table = validate(TableTerms, terms, "the job: task.table")
    _tell_review(request, review, drafted, terms)
    if target is not None:
        request.tell("the columns' ranges and values come from your table; all whom you invite will see them")
    return table


def _drafted_table(
    request: Request, target: str, wanted: tuple[str, ...] | None
) -> tuple[dict[str, Any], tuple[Note, ...]]:
    """Return the target and the wanted columns as the proposer's table has them, and the lines to review."""
    path = _path_of(request)
    drafted = draft_table(path, target, options_of(request.dataset.data))
    values = drafted.terms.model_dump(exclude={"scaling"}, exclude_none=True)
    usable = values["columns"]
    if unknown := sorted(set(wanted or ()) - usable.keys()):
        raise InvalidConfig(
            f"{path}: has no usable column {unknown[0]!r} beside the target; it has {', '.join(usable)}"
        )
    unused = set() if wanted is None else usable.keys() - set(wanted)
    values["columns"] = {name: _tolerant(terms) for name, terms in usable.items() if name not in unused}
    return values, tuple(note for note in drafted.review if note.column not in unused)


def _tolerant(column: Values) -> dict[str, Any]:
    """Return a column's terms so that they also fit other members' tables, with empty cells and unforeseen values."""
    if column["kind"] == "number":
        return {**column, "missing": "zero", "outside": "clip"}
    return {**column, "missing": "zero", "other": True}  # Unlisted categories count as one further category.


def _overridden(drafted: Values, written: Values) -> dict[str, Any]:
    """Return the drafted terms, in which the written ones replace those with the same keys."""
    terms = merged(drafted, written)
    target = terms.get("target")
    if drafted and isinstance(target, dict) and "classes" in target:
        # A target with values such as 1, 2, 3 may have been drafted as a number with a range. If the proposer has
        # written that these are classes, the drafted range must go.
        range_keys = drafted["target"].keys() & {"low", "high", "outside", "notation"}
        terms["target"] = {key: value for key, value in target.items() if key not in range_keys}
    return terms


def _tell_review(request: Request, review: tuple[Note, ...], drafted: Values, final: Values) -> None:
    """Tell the proposer the notes on the draft, as far as they still hold for the final terms."""
    before = _ranges(drafted)
    after = _ranges(final)
    changed_columns = {name for name in before if before[name] != after.get(name)}
    for note in review:
        # A note on values outside the drafted range is outdated if the proposer has written another range.
        is_outdated = note.kind == "outside_draft" and note.column in changed_columns
        if not is_outdated:
            request.tell(f"- {note}")


def _path_of(request: Request) -> Path:
    path = request.dataset.data.get("path")
    if not isinstance(path, str):
        raise InvalidConfig(f"the data set {request.dataset.name} names no table; give it a path in peer.toml")
    return Path(path)


def _ranges(table: Values) -> dict[str, tuple[float | None, float | None]]:
    """Return the lowest and highest value of each column and of the target, by name."""
    if not table:
        return {}
    columns = {**table["columns"], table["target"]["column"]: table["target"]}
    return {name: (terms.get("low"), terms.get("high")) for name, terms in columns.items()}


def batch_for(request: Request, target: str) -> int:
    """Return the usual batch, or less for a small table: a batch of all rows would give an update no randomness."""
    rows = len(read_table(_path_of(request), {}, options_of(request.dataset.data), texts=[target]))
    return max(MIN_BATCH, min(BATCH, rows // 4))
