"""Reads a member's table for its own models: numbers unclipped, and with the levels that only this member has.

The training decides which rows are held out. They are recognized here by what the global model sees of them.
"""

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms, TableTerms
from p2pfl.learning.task import Data, Task, read_data
from p2pfl.learning.tasks.tabular import Tabular
from p2pfl.models.personal.encoding import MAX_LEVELS
from p2pfl.models.personal.rows import SEED, Rows
from p2pfl.models.table_model import Array
from p2pfl.node.disk.kept_answers import tables_of
from p2pfl.node.disk.person_file import person_of_run, task_settings
from p2pfl.node.jobs.training.kept_split import for_measuring
from p2pfl.report.peer_run import PeerRun
from p2pfl.report.run_folder import Run
from p2pfl.tables.cells.numerals import NO, YES
from p2pfl.tables.check import targets_of
from p2pfl.tables.columns import Columns
from p2pfl.tables.files.memory import explaining_memory
from p2pfl.tables.held_out import ONE_IN
from p2pfl.tables.input_layout import InputLayout, to_inputs
from p2pfl.tables.kept_reading import shown_texts
from p2pfl.tables.matching import folded
from p2pfl.tables.persons import NO_KEY, person_keys
from p2pfl.tables.read_options import ReadOptions, options_of
from p2pfl.tables.table import Column, Table, target_column
from p2pfl.tables.translate import answers_about, read_by_row, translated_column

OwnValues = Mapping[str, list[str]]
"""By column, the member's own levels: texts that the charter counts as "other"."""
LEAST_ROWS_OF_LEVEL = 3
"""A rarer text stays "other". A guess."""
CHUNK_CELLS = 1 << 22


@dataclass(frozen=True)
class OwnRows:
    """A member's usable rows.

    Attributes:
        rows: those of its table, then those of its `test_path`; with the columns of `own_columns`.
        held_out: the position of each row that the training held out, in the order of its examples, int [n].
        has_test_file: whether these come from `test_path`. No model may learn from them then.
        own_values: the further levels of the categories.
        notes: how the training reads the table, and whether that has changed.
    """

    rows: Rows
    held_out: Array
    has_test_file: bool
    own_values: OwnValues
    notes: tuple[str, ...]

    @property
    def is_held_out(self) -> Array:
        """Whether each row is held out, bool [rows]."""
        flags = np.zeros(len(self.rows), np.bool_)
        flags[self.held_out] = True
        return flags


def own_columns(terms: TableTerms, own_values: OwnValues) -> dict[str, ColumnTerms]:
    """Return the charter's columns in alphabetical order, with the member's own levels after the charter's."""
    columns = dict(sorted(terms.columns.items()))
    for name, values in own_values.items():
        columns[name] = _with_values(columns[name], values)
    return columns


def _with_values(terms: ColumnTerms, values: list[str]) -> ColumnTerms:
    return terms.model_copy(update={"values": (*(terms.values or ()), *values)})


def cells_of(column: Column) -> Array:
    """Return a column as in `Rows.cells`, float64 [rows]."""
    return np.where(column.missing, np.nan, column.values)


def global_inputs(terms: TableTerms, cells: Array) -> Array:
    """Return the inputs of the global model as in its training, float32 [rows, width], from `Rows.cells`."""
    columns = {}
    for values, (name, column) in zip(cells.T, sorted(terms.columns.items()), strict=True):
        is_missing = np.isnan(values)
        if column.values is not None:  # The member's own levels are "other", whose code follows the charter's.
            known = np.where(is_missing, -1, np.minimum(values, len(column.values))).astype(np.int64)
        elif column.missing != "zero" and column.mean is not None:
            known = np.where(is_missing, column.mean, values)
        else:
            known = values
        columns[name] = Column(column, known, is_missing)
    return to_inputs(Table(len(cells), columns))


def chunks_of(terms: TableTerms, rows: int) -> list[slice]:
    """Return parts of the rows whose `global_inputs` take little memory; at least one."""
    step = max(1, CHUNK_CELLS // InputLayout.of(terms).width)
    return [slice(start, start + step) for start in range(0, max(rows, 1), step)]


def read_own_rows(
    run: Run, peer: PeerRun, task: Task, terms: TableTerms, person: str | None, own_values: OwnValues | None = None
) -> OwnRows:
    """Read a member's rows. Without `own_values`, these are found in its table.

    Raises:
        InvalidConfig: the table cannot be read, has no usable row, or no longer has the held-out ones.
    """
    home = peer.home
    data = _training_data(run, peer, task)
    wanted = _hashes(data.test.inputs.numpy(), data.test.targets.numpy())
    notes = data.notes
    del data  # A large table should not be in memory twice.

    path, *test_paths = tables_of(home.data)
    options = options_of(home.data)
    rows, own_values = read_rows(path, terms, options, person, own_values)
    holds_out_persons = person_of_run(home, run.charter) is not None
    if holds_out_persons:  # As in the training, rows without an id are left out.
        rows = rows.take(np.asarray(rows.persons) >= 0)
    if not len(rows):
        raise InvalidConfig(f"{path}: has no row with a usable target; p2pfl data check says what is wrong with it")
    candidates = np.arange(len(rows))
    if test_paths:
        try:
            test, _ = read_rows(test_paths[0], terms, options, person, own_values)
        except InvalidConfig:  # This file need not have the column of persons.
            test, _ = read_rows(test_paths[0], terms, options, None, own_values)
        candidates = np.arange(len(rows), len(rows) + len(test))
        rows = _joined(rows, test)
    elif holds_out_persons:  # Of equal rows, those of held-out persons are meant.
        candidates = np.argsort(np.asarray(rows.persons) % ONE_IN != 0, kind="stable")

    parts = chunks_of(terms, len(rows))
    hashes = np.concatenate([_hashes(global_inputs(terms, rows.cells[part]), rows.targets[part]) for part in parts])
    positions = _positions(wanted, hashes[candidates])
    if positions is None:
        raise InvalidConfig(
            f"{path}: the held-out rows are not recognized; if the table was just being written, try again, and else "
            "say in peer.toml how its numbers and dates are read"
        )
    return OwnRows(rows, candidates[positions], bool(test_paths), own_values, notes)


def _training_data(run: Run, peer: PeerRun, task: Task) -> Data:
    """Return `measurable_data`, of which one side may be empty at a tiny member."""
    home = peer.home
    data = read_data(task.for_reports() if isinstance(task, Tabular) else task, task_settings(home, run.charter))
    return for_measuring(data, home.run_path, run.charter, home.data)


def read_rows(
    path: Path, terms: TableTerms, options: ReadOptions, person: str | None, own_values: OwnValues | None
) -> tuple[Rows, OwnValues]:
    """Return the rows with a usable target. A row without an id is a person of its own, with a negative key."""
    target_name = terms.target.column
    answers = answers_about(path, options)
    wanted = dict.fromkeys([*terms.columns, target_name, person or target_name])
    with explaining_memory(path):
        file, _ = read_by_row(path, list(wanted), answers, options)
        target, _ = translated_column(file, target_name, target_column(terms.target), answers, is_target=True)
        is_used = ~target.missing
        cells = np.empty((int(is_used.sum()), len(terms.columns)), order="F")
        used_values = {}
        for place, (name, agreed) in enumerate(sorted(terms.columns.items())):
            column, _ = translated_column(file, name, agreed, answers, is_target=False)
            values = _own_levels(file, name, column) if own_values is None else own_values.get(name)
            if values:
                used_values[name] = values
                column, _ = translated_column(file, name, _with_values(agreed, values), answers, is_target=False)
            cells[:, place] = cells_of(column)[is_used]
        persons = None
        if person is not None:
            keys = person_keys(file, person)[is_used]
            persons = np.where(keys == NO_KEY, -1 - np.arange(len(keys)), keys)
    columns = own_columns(terms, used_values).values()
    levels = tuple(0 if each.values is None else len(each.values) + bool(each.other) for each in columns)
    targets = targets_of(target, clips=False)[is_used]
    return Rows(cells, targets, levels, len(terms.target.classes or ()), persons), used_values


def _own_levels(file: Columns, name: str, column: Column) -> list[str]:
    """Return the most frequent texts that count as "other", each in one spelling."""
    agreed = column.terms.values or ()
    if not column.terms.other:
        return []
    texts, codes = shown_texts(file.cells(name))
    counts = np.bincount(codes[column.values == len(agreed)], minlength=len(texts))
    rows_of_text = Counter({texts[code]: int(counts[code]) for code in np.flatnonzero(counts >= LEAST_ROWS_OF_LEVEL)})
    spellings: dict[str, str] = {}
    for text, _ in rows_of_text.most_common(MAX_LEVELS):
        with suppress(ValueError):  # The text is too long for a level, or cannot be printed.
            ColumnTerms(kind="category", values=(text,))
            spellings.setdefault(folded(text), text)
    # Only a category of two values understands other words for yes and no, so it must not get a third.
    is_yes_or_no = len(agreed) == 2 and all(folded(value) in YES | NO | {"0", "1"} for value in agreed)
    taken = {folded(value) for value in agreed}
    return [] if is_yes_or_no else [text for key, text in spellings.items() if key not in taken]


def _joined(rows: Rows, test: Rows) -> Rows:
    """Return the rows of both files. Each of the `test` rows without an id is a person of its own."""
    persons = rows.persons
    if persons is not None:
        unnamed = min(int(persons.min()), 0) - 1 - np.arange(len(test))
        persons = np.r_[persons, unnamed if test.persons is None else np.where(test.persons < 0, unnamed, test.persons)]
    return replace(
        rows, cells=np.r_[rows.cells, test.cells], targets=np.r_[rows.targets, test.targets], persons=persons
    )


def _hashes(inputs: Array, targets: Array) -> Array:
    """Return a quick hash of each example, uint64 [rows]: a random linear form of its bits, modulo 2 ** 64."""
    bits = (np.column_stack([inputs, targets.astype(np.float32)]) + np.float32(0)).view(np.uint32)  # -0 becomes 0
    factors = np.random.RandomState(SEED).randint(0, 2**64, bits.shape[1], np.uint64)
    # The low bits of 1.0 are zero, and would waste those of the hash.
    return np.asarray((bits ^ (bits >> 16)).astype(np.uint64) @ factors)


def _positions(wanted: Array, hashes: Array) -> Array | None:
    """Return for each wanted hash another position in `hashes`, the first ones of equal rows; None if one is absent."""
    order = np.argsort(hashes, kind="stable")
    ordered = hashes[order]
    wanted_order = np.argsort(wanted, kind="stable")
    sought = wanted[wanted_order]
    places = np.searchsorted(ordered, sought) + np.arange(len(sought)) - np.searchsorted(sought, sought)
    if (places >= np.searchsorted(ordered, sought, "right")).any():
        return None
    positions = np.empty(len(wanted), np.int64)
    positions[wanted_order] = order[places]
    return positions
