"""The vertical job `value`: the label holder learns how much each column of its partners tells about its target.

The *label holder* has a target with two classes, and its *partners* have other columns about the same people. Each
column is cut into bins. If a bin holds the *portion* p of one class and q of the other, the column's *information
value* is the sum of (p - q) ln(p / q) over its bins.

Only a partner knows each person's bin, and only the label holder knows each person's portion of the classes
(`value_inputs.py` prepares both). From these, the *circuit* `information_values` computes the rounded values on secret
shares. The label holder runs it with one partner after the other, and only the label holder gets the results.

A `Script` is a generator that yields what to send, to receive or to compute. `side` is this member's role in the job.
"""

from typing import Annotated

import numpy as np
from pydantic import Field
from scipy.special import chdtri

from p2pfl.core.errors import Malformed
from p2pfl.core.settings import Settings
from p2pfl.core.text import printable
from p2pfl.crypto.draws import Array
from p2pfl.mpc.runtime.script import Script, computed
from p2pfl.tables.faults import listed
from p2pfl.vertical.alignment.common_sample import agree_on_sample
from p2pfl.vertical.inputs import MAX_CUTS
from p2pfl.vertical.label_limits import BIN_PEOPLE
from p2pfl.vertical.report import ColumnValue
from p2pfl.vertical.rows.people import MAX_COLUMNS, People
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.shares.information import information_values, rounded
from p2pfl.vertical.shares.session import start_session
from p2pfl.vertical.side import Side, receive_message, send_message
from p2pfl.vertical.term_types import MAX_TEXT, Text
from p2pfl.vertical.terms import MIN_CLASS_PEOPLE
from p2pfl.vertical.training import Learned
from p2pfl.vertical.value_inputs import ClassPortions, bins_of, class_portions_of

PIECE_COLUMNS = 32
"""A partner's columns are valued in *pieces* of this many columns. That keeps the data that prepares the circuit
below 9 MB."""
CHANCE = 0.05
"""Each value is reported with a threshold, which a column that tells nothing exceeds with this probability."""


class BinnedColumn(Settings):
    """What the label holder is told of a partner's column."""

    name: Text
    bins: Annotated[int, Field(ge=1, le=MAX_CUTS + 1)]


class Piece(Settings):
    """A partner's message with its next columns, and with the number of all its columns."""

    columns: Annotated[tuple[BinnedColumn, ...], Field(min_length=1, max_length=PIECE_COLUMNS)]
    total: Annotated[int, Field(ge=1, le=MAX_COLUMNS)]


def value_columns(side: Side, people: People, places: Array) -> Script[Learned]:
    """Compute the information values on the common ids, which are at these `places` in `people.ids`.

    Raises:
        RoundFailed: the common people are too few, or too few of them are in one class.
        Malformed: another member breaks the protocol.
    """
    common = yield from agree_on_sample(side, people, places)
    has_several_ids_per_person = common.people < len(places)  # Otherwise the report's count of ids says it all.
    report_entries: dict[str, object] = {"people": common.people if has_several_ids_per_person else None}
    if side.is_holder:
        report_entries["values"], notes = yield from _run_holder(side, people, common.sample)
    else:
        notes = yield from _run_partner(side, list(people.columns), common.sample)
    return Learned(entries=report_entries, notes=[*common.notes, *notes])


# The label holder


def _run_holder(side: Side, people: People, sample: Sample) -> Script[tuple[tuple[ColumnValue, ...], list[str]]]:
    """Return the values of all members' columns, each member's highest first; and notes."""
    # This comes first, so that a class that is too small ends the job before any partner has named a column.
    portions = yield from computed(class_portions_of, sample, people.classes)
    by_member = []
    for partner in side.partners:
        by_member.append((yield from _values_of_partner(side, partner, sample, portions)))
    by_member.append((yield from computed(_own_values, side.name, list(people.columns), sample, portions)))
    ranked: list[ColumnValue] = []
    for values in by_member:
        ranked += sorted(values, key=lambda column: -(column.value or 0))
    notes = []
    if portions.capped_persons:
        notes.append(
            f"nobody may make up more than 1/{MIN_CLASS_PEOPLE} of a class, so the weights or rows of some people "
            f"count less: {portions.capped_persons}"
        )
    return tuple(ranked), notes


def _values_of_partner(side: Side, partner: str, sample: Sample, portions: ClassPortions) -> Script[list[ColumnValue]]:
    """Value a partner's columns with it, piece by piece, until all are done. `_run_partner` is the partner's side."""
    session = yield from start_session(side, partner)
    id_portions = np.stack(_portions_by_group(portions, sample.id_of_row), axis=1)  # [ids, class]
    values: list[ColumnValue] = []
    while True:
        piece = yield from receive_message(partner, Piece)
        if len(values) + len(piece.columns) > piece.total:
            raise Malformed("it names more columns than it has")
        bin_counts = np.array([column.bins for column in piece.columns])
        circuit = information_values(
            session.party, bins=None, sizes=bin_counts, portions=id_portions, least_portions=portions.floors
        )
        piece_values = yield from session.run(circuit, f"valuing the columns of {partner}", len(values), piece.total)
        for column, value in zip(piece.columns, np.asarray(piece_values).tolist(), strict=True):
            values.append(_column_value(partner, column.name, column.bins, value, portions))
        if len(values) == piece.total:
            return values


def _own_values(member: str, names: list[str], sample: Sample, portions: ClassPortions) -> list[ColumnValue]:
    """Return the values of the label holder's own columns, for comparison. They need no secret shares."""
    values = []
    person_of_row = sample.persons_in(sample.training)
    for name, cells, levels in zip(names, sample.x, sample.levels, strict=True):
        bins = bins_of(cells, levels, person_of_row)
        bin_portions = _portions_by_group(portions, bins)  # [class, bins]
        p, q = np.maximum(bin_portions, portions.floors[:, None])  # The floors avoid ln(0) where a bin lacks a class.
        values.append(_column_value(member, name, len(p), rounded((p - q) @ np.log(p / q)), portions))
    return values


def _portions_by_group(portions: ClassPortions, group_of_row: Array) -> list[Array]:
    """Add up the rows' portions within groups, such as ids or bins. Return an array [groups] for each class."""
    return [np.bincount(group_of_row, weights=of_class) for of_class in portions.of_rows.T]


def _column_value(member: str, column: str, bins: int, value: float, portions: ClassPortions) -> ColumnValue:
    """Return a column's line of the report, with the threshold that its value may reach by chance."""
    if bins == 1:  # One bin always has the value 0, even if the column does tell something.
        return ColumnValue(member=member, column=column, bins=bins, value=None, chance=None)
    # The value of a column that tells nothing is about a scaled chi-squared variable with bins - 1 degrees of freedom.
    critical_value = float(chdtri(bins - 1, CHANCE))
    chance = round(portions.chi_squared_scale * critical_value, 3)
    return ColumnValue(member=member, column=column, bins=bins, value=value, chance=chance)


# A partner


def _run_partner(side: Side, names: list[str], sample: Sample) -> Script[list[str]]:
    """Let the label holder value this partner's columns, and return notes."""
    holder = side.terms.holder
    session = yield from start_session(side, holder)
    person_of_row = yield from computed(sample.persons_in, sample.training)
    # The circuit takes the portions from the label holder, so a partner passes zeros.
    no_portions, no_floors = np.zeros((sample.ids, 2)), np.zeros(2)

    def bins_of_piece(piece: slice) -> Array:
        columns = zip(sample.x[piece], sample.levels[piece], strict=True)
        return np.array([bins_of(cells, levels, person_of_row) for cells, levels in columns])

    without_value = []
    for start in range(0, len(names), PIECE_COLUMNS):
        piece = slice(start, start + PIECE_COLUMNS)
        bins = yield from computed(bins_of_piece, piece)
        bin_counts = bins.max(axis=1).astype(np.int64) + 1
        columns = tuple(
            BinnedColumn(name=printable(name)[:MAX_TEXT], bins=size)
            for name, size in zip(names[piece], bin_counts.tolist(), strict=True)
        )
        yield send_message(holder, Piece(columns=columns, total=len(names)))
        circuit = information_values(session.party, bins, bin_counts, no_portions, no_floors)
        yield from session.run(circuit, "valuing the columns", start, len(names))
        without_value += [column.name for column in columns if column.bins == 1]

    notes = [unknown_values_note(holder)]
    if without_value:
        notes.append(f"no value for {listed(tuple(without_value))}: fewer than {BIN_PEOPLE} people differ there")
    return notes


def unknown_values_note(holder: str) -> str:
    """Return what a partner is told in place of a result."""
    return f"only {holder} learns the information values"
