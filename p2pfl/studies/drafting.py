"""Drafts the *schema* of a study from a member's table: which columns are numbers, and which are categories.

The member that proposes a study calls `draft`. For a category the schema lists its values, the *levels*. Other members
call `unlisted` to find the levels that the proposal lacks for their own tables.

All members see the levels, and a rare value could identify a person. So a member lists only values that it has in at
least `min_rows` rows, and all others are read as "(other)". The exception is the column that the study explains or
predicts, its *outcome* (`outcome_names()`): all its values are listed.

`study.needs()` names the columns that the analysis reads, by their roles. `study.all_needs()` adds those of options
such as `where` and `by`. A column's entry in the schema is a `ColumnTerms`: `NUMBER`, or `listing(name, levels)`.
"""

import math
from collections import Counter
from collections.abc import Sequence
from difflib import get_close_matches
from pathlib import Path

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import LONGEST_TEXT, ColumnTerms, Notation
from p2pfl.mpc.study import Array
from p2pfl.studies.column_names import MAX_LEVELS
from p2pfl.studies.levels import Schema, listing, united
from p2pfl.studies.models.fitted import Fitted
from p2pfl.studies.rows import NUMBER, OTHER, OUTCOME, first_few, numeral
from p2pfl.studies.study import MAX_GROUPS, Study
from p2pfl.tables.cells.limits import are_limits
from p2pfl.tables.columns import Columns
from p2pfl.tables.draft import draft_terms
from p2pfl.tables.matching import folded, plain_text, same_texts
from p2pfl.tables.meanings import distinct_spellings, marks_in
from p2pfl.tables.missing import ALL_MISSING
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.reader import read_columns
from p2pfl.tables.shape_faults import name_faults
from p2pfl.tables.summary import MAX_CLASSES, MAX_FOREIGN, ColumnSummary, describe_table
from p2pfl.tables.table import read_column


def draft(
    study: Study, paths: Sequence[Path], options: ReadOptions, propensity: Fitted | None = None
) -> tuple[Study, Schema, list[str]]:
    """Return the study with all its columns filled in, their schema, and notes for the owner of the files.

    A study that names no columns gets all usable ones of the files. If it has a `propensity` model, which an earlier
    study has fitted, it gets the columns of that model instead.

    Raises:
        InvalidConfig: a file cannot be read, or lacks a column.
    """
    study, notes = _with_columns(study, paths, options, propensity)
    needs = study.all_needs()
    if unused := sorted(set(study.levels) - set(needs.names())):
        raise InvalidConfig(
            f"--levels: the study does not read a column {unused[0]!r}; correct the name",
            settings=("levels",),
            brief=f"the study does not read a column {unused[0]!r}; correct the name",
        )
    # Columns that the propensity model computes are not in the files. They stay numbers, and so do keys (ids of rows).
    schema = dict.fromkeys(needs.names(), NUMBER)
    names_in_files = [name for name in needs.names() if name not in study.made_columns()]
    names_to_draft = [name for name in names_in_files if name not in needs.keys]
    files = [_opened(path, names_in_files, options) for path in paths]
    if not names_to_draft:
        return study, schema, notes
    descriptions = [describe_table(path, None, options, names_to_draft) for path in paths]
    advice = [note for description in descriptions for note in description.notes if _is_advice(note)]
    notes += dict.fromkeys(advice)  # each note once
    for name in names_to_draft:
        summaries = [description.summary.columns[name] for description in descriptions]
        schema[name] = _column_terms(study, name, files, summaries)
    if study.kind == "describe":  # A model gets the same estimates from such a number as from a category.
        numbers = [name for name in study.needs().columns if name in names_to_draft and not schema[name].values]
        notes += _notes_on_flags(numbers, files)
    return study, schema, notes


def reading_hints(study: Study, path: Path, options: ReadOptions) -> list[str]:
    """Return for an approver's table the hints on how else to read a column that `draft` gives the proposer."""
    needs = study.all_needs()
    names = [name for name in needs.names() if name not in (*study.made_columns(), *needs.keys)]
    try:
        notes = describe_table(path, None, options, names).notes if names else ()
    except InvalidConfig:  # A draft can be unclear where the proposal's terms decide.
        return []
    return [note for note in notes if _is_advice(note) and note.setting != "kind"]


def unlisted(study: Study, schema: Schema, path: Path, options: ReadOptions) -> dict[str, list[str]]:
    """Return, by column, the levels that a member would add to a proposal. Lists given with `--levels` are final."""
    names = [name for name, terms in schema.items() if terms.values and name not in study.levels]
    if not names:
        return {}
    file = read_columns(path, names, options)
    if fault := next(name_faults(file.names, names), None):
        raise InvalidConfig(fault.line, column=fault.column).at(path)
    return {name: levels for name in names if (levels := _new_levels(study, file, name, schema[name]))}


def _with_columns(
    study: Study, paths: Sequence[Path], options: ReadOptions, propensity: Fitted | None
) -> tuple[Study, list[str]]:
    """Return the study with default columns if it names none, and a note on each column that is not usable."""
    notes: list[str] = []

    def usable_columns() -> Schema:  # This reads all columns, so `completed` calls it only if it needs them.
        if propensity:
            return propensity.about.columns
        terms, review = draft_terms(paths, None, options)
        left_out = (note for note in review if note.kind == "column_left_out")
        notes.extend(dict.fromkeys(left_out))  # Several files can give the same note.
        return terms

    return study.completed(usable_columns), notes


def _opened(path: Path, names: Sequence[str], options: ReadOptions) -> Columns:
    """Read these columns of a file, which must have all of them and at least one row."""
    file = read_columns(path, names, options)
    for name in names:
        if name not in file.names:
            close = get_close_matches(name, file.names, 1)
            hint = f"is it {close[0]!r}?" if close else f"the columns are {', '.join(file.names[:20])}"
            if name.startswith(("factor(", "as.factor(", "C(")):  # Only a formula has functions.
                hint = "name the column alone, and list its values with --levels"
            raise InvalidConfig(f"there is no column {name!r}; {hint}", column=name).at(path)
    if not len(file):
        raise InvalidConfig("has no rows below the header", settings=("dataset",)).at(path)
    return file


def _notes_on_flags(numbers: Sequence[str], files: Sequence[Columns]) -> list[str]:
    """Return a note on those of the numeric columns that have only 0 and 1, which a Table 1 usually counts."""
    flags = [name for name in numbers if _distinct_numbers(files, name).tolist() == [0, 1]]
    if not flags:
        return []
    return [
        f"described as numbers, though they have only 0 and 1: {first_few(flags, 8)}; "
        f"for counts and shares, list the values of each: --levels {flags[0]}=0,1"
    ]


def _distinct_numbers(files: Sequence[Columns], name: str) -> Array:
    """Return each number that a column has in any of the files, in ascending order."""
    values = np.unique(np.concatenate([file.numbers(name).values for file in files]))
    return np.asarray(values[~np.isnan(values)])


def _is_advice(note: Note) -> bool:
    """Return whether a note names a setting that changes how a column is read.

    The note that a column looks like an id is of no use here, because a study reads every column that it names. Odd
    codes are left to `table_check.py`, which every member runs.
    """
    return bool(note.setting and note.column) and note.kind not in ("maybe_no_key", "code")


def _column_terms(study: Study, name: str, files: Sequence[Columns], summaries: Sequence[ColumnSummary]) -> ColumnTerms:
    """Return how a column is read, given its summary in each file."""
    is_text = any(_is_text(file, name, summary) for file, summary in zip(files, summaries, strict=True))
    if name in study.levels:
        return listing(name, study.levels[name])
    if name in study.all_needs().categories or is_text or _is_target_with_classes(files, name, study):
        return listing(name, _levels(study, name, files))
    return NUMBER.model_copy(update={"notation": _notation(summaries)})


def _notation(summaries: Sequence[ColumnSummary]) -> Notation | None:
    """Return the notation of dates or percentages, if a file has any. 12% is 12 if other files have it so."""
    fractions = [summary.size for summary in summaries if summary.notation == "fraction" and summary.size]
    bare = [summary.size for summary in summaries if summary.notation is None and summary.size]
    if fractions and bare and min(bare) > 10 * max(fractions):  # nearer to a factor of 100 than to one of 1
        return "percent"
    return next((summary.notation for summary in summaries if summary.notation), None)


def _is_text(file: Columns, name: str, summary: ColumnSummary) -> bool:
    """Return whether a column holds text, and not numbers."""
    if summary.kind != "unused":
        return summary.kind == "category"
    # The summary has no kind for a column that a training would leave out. So count the cells that are no numbers.
    number = file.numbers(name)
    is_word = np.isnan(number.values) & ~number.empty & ~are_limits(file.cells(name))  # A limit is a cell like "<0.5".
    tolerated_typos = MAX_FOREIGN * (~number.empty).sum()
    return bool(is_word.sum() > tolerated_typos)


def _is_target_with_classes(files: Sequence[Columns], name: str, study: Study) -> bool:
    """Return whether a numeric column is the one to predict, and has so few values that these are classes."""
    if name != study.needs().target:
        return False
    return len(_distinct_numbers(files, name)) <= MAX_CLASSES


def _levels(study: Study, name: str, files: Sequence[Columns]) -> list[str]:
    """Return the levels of a category: the values that any of the files may list."""
    levels: list[str] = []
    for file in files:
        terms_so_far = listing(name, levels) if levels else None
        new_levels = _new_levels(study, file, name, terms_so_far)
        levels = united(levels, new_levels, is_outcome=name in study.needs().outcome_names())
    if not levels or (name == study.by and len(levels) > MAX_GROUPS):
        raise _no_category(study, name, files)
    has_only_0_or_only_1 = set(levels) < {"0", "1"}
    if name in study.needs().outcomes and has_only_0_or_only_1:  # Other members may have the other class.
        return ["0", "1"]
    return ["+", "-"] if levels == ["+"] else levels  # Unlisted, a rare "-" would be missing.


def _no_category(study: Study, name: str, files: Sequence[Columns]) -> InvalidConfig:
    """Return the error about a column that gives no levels, or too many groups."""
    if all(counts.keys() <= ALL_MISSING for counts in (file.text(name).counts() for file in files)):
        message = f"column {name!r} is empty; choose another"
    elif name in study.all_needs().categories:
        message = f"column {name!r} has too many different values to form groups; choose a column of categories"
    else:
        message = f"no value of column {name!r} occurs in {study.min_rows} rows; is it a key or free text?"
    return InvalidConfig(message, settings=("by",) if name == study.by else (), column=name)


def _new_levels(study: Study, file: Columns, name: str, terms: ColumnTerms | None) -> list[str]:
    """Return the values of a column that `terms` does not list yet, and that are frequent enough to be listed.

    A new spelling such as Aa comes with the others, such as AA, so that `united` keeps them apart.
    """
    declared = file.options.of(name)
    counts = file.text(name).counts()
    marks = marks_in(counts, declared)
    exact = distinct_spellings(counts, declared) - marks
    listed = (terms.values or ()) if terms else ()
    # Until they are listed, these texts are read as another spelling or as missing, and not as "(other)".
    new_letters = {text.casefold() for text in exact if text not in listed}
    new_marks = ALL_MISSING.intersection(counts).difference(marks, same_texts(counts, listed), listed)
    texts = {
        *_unlisted_texts(file, name, terms),
        *new_marks,
        *(text for text in exact if text.casefold() in new_letters),
    }
    most_frequent_first = sorted(
        ((text, rows) for text, rows in counts.items() if text in texts), key=lambda each: -each[1]
    )
    candidates = _merged_spellings(most_frequent_first, marks, exact)
    if terms is None:
        study.verify_values(name, [level for level, _ in candidates])
    is_outcome = name in study.needs().outcome_names()
    if is_outcome and len(candidates) > MAX_LEVELS:
        raise InvalidConfig(
            f"the outcome {name!r} has {len(candidates):,} different values; choose one with classes",
            settings=OUTCOME,
            column=name,
        )
    public = {*listed, *(exact | new_marks).intersection(declared.values)}
    levels = [level for level, rows in candidates if is_outcome or rows >= study.min_rows or level in public]
    return [] if set(levels) <= set(listed) else levels


def _merged_spellings(rows_of_text: list[tuple[str, int]], marks: set[str], exact: set[str]) -> list[tuple[str, int]]:
    """Return the levels that texts stand for, each with its rows. Texts that cannot be a level are left out.

    Texts with the same normal form, `folded`, are one level, which is spelled like the first of them. So 9 rows of
    "Male" and 2 of "male" give ("Male", 11). Those in `exact` stay apart.
    """
    spelling_by_form: dict[str, str] = {}
    rows_by_form: Counter[str] = Counter()
    for text, rows in rows_of_text:
        value = plain_text(text).strip()
        can_be_level = value not in marks and value != OTHER and 0 < len(value) <= LONGEST_TEXT and value.isprintable()
        if can_be_level:
            form = value if text in exact else folded(value)
            is_number = not math.isnan(numeral(form))
            spelling_by_form.setdefault(form, form if is_number else value)  # So the level 1.0 is written 1.
            rows_by_form[form] += rows
    return [(spelling_by_form[form], rows) for form, rows in rows_by_form.items()]


def _unlisted_texts(file: Columns, name: str, terms: ColumnTerms | None) -> list[str]:
    """Return the texts of a column that `terms` reads as "(other)"; all of them if there are no terms yet."""
    texts = file.text(name)  # `values` has the distinct texts, and `codes` each row's index in them, negative if empty.
    is_unlisted = texts.codes >= 0
    if terms is not None:
        index_of_other = len(terms.values or ())  # "(other)" comes after the listed levels
        is_unlisted &= read_column(file, name, terms).column.values == index_of_other
    return [texts.values[index] for index in np.unique(texts.codes[is_unlisted]).tolist()]
