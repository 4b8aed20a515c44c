"""The vertical job `value`: the label holder learns how much each column of its partners tells about its target.

The *label holder* has a target with two classes, and its *partners* have other columns about the same people. Each
column is cut into bins. If a bin holds the *portion* p of one class and q of the other, the column's *information
value* is the sum of (p - q) ln(p / q) over its bins.

Only a partner knows each person's bin, and only the label holder knows each person's portion of the classes. From both,
`shares/information.py` computes the rounded values on secret shares. Partners take turns, and get no result. A `Script`
is a generator that yields what to send, to receive or to compute.

With one person in a class, the values would show that person's cells. So each class needs `MIN_CLASS_PEOPLE` persons,
and a person's portion is capped at 1 / `MIN_CLASS_PEOPLE`, whatever its weights and rows. No setting lifts that. But
only the label holder can check it, and such a portion still shows in a bin that has few other people.
"""

from collections.abc import Sequence
from typing import Annotated, NamedTuple

import numpy as np
from pydantic import Field
from scipy.special import chdtri

from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.core.settings import Settings
from p2pfl.core.text import printable
from p2pfl.crypto.draws import Array
from p2pfl.gossip.vertical.script import Script, computed
from p2pfl.tables.faults import listed
from p2pfl.vertical.common_sample import agree_on_sample
from p2pfl.vertical.inputs import MAX_CUTS, inputs_of
from p2pfl.vertical.label_limits import BIN_PEOPLE
from p2pfl.vertical.people import MAX_COLUMNS, People
from p2pfl.vertical.report import ColumnValue
from p2pfl.vertical.sample import Sample
from p2pfl.vertical.shares.information import information_values, rounded
from p2pfl.vertical.shares.session import start_session
from p2pfl.vertical.side import Side, receive_message, send_message
from p2pfl.vertical.term_types import MAX_TEXT, Text
from p2pfl.vertical.terms import MIN_CLASS_PEOPLE
from p2pfl.vertical.training import Learned

PIECE_COLUMNS = 32
"""A partner's columns are valued in *pieces* of so many. That bounds the memory: the data with which
`shares/sums.py` prepares a piece has at most 9 MB."""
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


class Classes(NamedTuple):
    """The label holder's two classes among the common people.

    Attributes:
        of_rows: each row's portion of each class, [rows, class]. Those of a class add up to 1.
        least: the portion of half an average person, [class]. A bin counts as having at least that.
        noise: what each further bin adds on average to the value of a column that tells nothing.
        capped: how many persons had their portion capped.
    """

    of_rows: Array
    least: Array
    noise: float
    capped: int


def value_columns(side: Side, people: People, places: Array) -> Script[Learned]:
    """Compute the information values on the common ids, which are at these `places` in `people.ids`.

    Raises:
        RoundFailed: the common people are too few, or too few of them are in one class.
        Malformed: another member breaks the protocol.
    """
    common = yield from agree_on_sample(side, people, places)
    # The entries of the report. It names the number of people only if some of them have several ids.
    entries: dict[str, object] = {"people": common.people if common.people < len(places) else None}
    if side.is_holder:
        entries["values"], notes = yield from _lead(side, people, common.sample)
    else:
        notes = yield from _follow(side, list(people.columns), common.sample)
    return Learned(entries=entries, notes=[*common.notes, *notes])


# The label holder


def _lead(side: Side, people: People, sample: Sample) -> Script[tuple[tuple[ColumnValue, ...], list[str]]]:
    """Return the values of all members' columns, each member's highest first; and notes."""
    # This comes first, so that a class that is too small ends the job before any partner has named a column.
    classes = yield from computed(classes_of, sample, people.classes)
    by_member = []
    for partner in side.partners:
        by_member.append((yield from _values_of_partner(side, partner, sample, classes)))
    by_member.append((yield from computed(_own_values, side.name, list(people.columns), sample, classes)))
    ranked: list[ColumnValue] = []
    for values in by_member:
        ranked += sorted(values, key=lambda column: -(column.value or 0))
    notes = []
    if classes.capped:
        notes.append(
            f"nobody may make up more than 1/{MIN_CLASS_PEOPLE} of a class, so the weights or rows of some people "
            f"count less: {classes.capped}"
        )
    return tuple(ranked), notes


def classes_of(sample: Sample, names: Sequence[str]) -> Classes:
    """Return the portions of the label holder's rows, whose classes have these `names`.

    Raises:
        RoundFailed: a class has fewer than `MIN_CLASS_PEOPLE` persons.
    """
    person_of_row = sample.persons_in(sample.training)
    of_rows = np.zeros((len(sample.y), 2))
    least = np.zeros(2)
    capped = 0
    for label, name in enumerate(names):
        rows = np.flatnonzero(sample.y == label)
        persons, place_of_row = np.unique(person_of_row[rows], return_inverse=True)
        if len(persons) < MIN_CLASS_PEOPLE:
            raise RoundFailed(
                f"only {len(persons)} of the common people have the class {name!r}, and information values need "
                f"{MIN_CLASS_PEOPLE}, or they could show single people; find more common people with that class"
            )
        person_weights = np.bincount(place_of_row, sample.weights[rows])
        capped_weights = np.minimum(person_weights, _weight_cap(person_weights))
        shrinkage = capped_weights / person_weights  # of each person; 1 below the cap
        of_rows[rows, label] = sample.weights[rows] * shrinkage[place_of_row] / capped_weights.sum()
        least[label] = 0.5 / len(persons)
        capped += int((~np.isclose(shrinkage, 1)).sum())
    # If a column tells nothing, p - q of a bin is a sum of independent terms, one for each person. The value is then
    # about their squares' sum times a chi-squared variable with one degree of freedom less than there are bins.
    terms = np.bincount(person_of_row, of_rows[:, 0] - of_rows[:, 1])
    return Classes(of_rows, least, float(terms @ terms), capped)


def _weight_cap(person_weights: Array) -> float:
    """Return the cap on persons' weights under which none has more than 1 / `MIN_CLASS_PEOPLE` of the capped sum.

    Say the j heaviest persons are capped at c, and the others sum to S. Then c = (j c + S) / `MIN_CLASS_PEOPLE`, and so
    c = S / (`MIN_CLASS_PEOPLE` - j). The loop tries j = 0, 1, 2, ... until none of the others exceeds that cap.
    """
    falling = np.sort(person_weights)[::-1]
    sums_of_rest = np.cumsum(falling[::-1])[::-1]  # S for each j
    for capped in range(MIN_CLASS_PEOPLE - 1):
        cap = float(sums_of_rest[capped] / (MIN_CLASS_PEOPLE - capped))
        if falling[capped] <= cap:
            return cap
    return float(sums_of_rest[MIN_CLASS_PEOPLE - 1])


def _values_of_partner(side: Side, partner: str, sample: Sample, classes: Classes) -> Script[list[ColumnValue]]:
    """Value a partner's columns with it, piece by piece, until all are done. `_follow` is the partner's side."""
    session = yield from start_session(side, partner)
    # Each id's portion of each class, [ids, class].
    of_ids = np.stack([np.bincount(sample.id_of_row, of_rows) for of_rows in classes.of_rows.T], axis=1)
    values: list[ColumnValue] = []
    while True:
        piece = yield from receive_message(partner, Piece)
        if len(values) + len(piece.columns) > piece.total:
            raise Malformed("it names more columns than it has")
        bin_counts = np.array([column.bins for column in piece.columns])
        circuit = information_values(session.party, None, bin_counts, of_ids, classes.least)
        opened = yield from session.run(circuit, f"valuing the columns of {partner}", len(values), piece.total)
        for column, value in zip(piece.columns, np.asarray(opened).tolist(), strict=True):
            values.append(_column_value(partner, column.name, column.bins, value, classes))
        if len(values) == piece.total:
            return values


def _own_values(member: str, names: list[str], sample: Sample, classes: Classes) -> list[ColumnValue]:
    """Return the values of the label holder's own columns, for comparison. They need no secret shares."""
    values = []
    person_of_row = sample.persons_in(sample.training)
    for name, cells, levels in zip(names, sample.x, sample.levels, strict=True):
        bins = bins_of(cells, levels, person_of_row)
        portions = [np.bincount(bins, of_rows) for of_rows in classes.of_rows.T]
        p, q = np.maximum(portions, classes.least[:, None])
        values.append(_column_value(member, name, len(p), rounded((p - q) @ np.log(p / q)), classes))
    return values


def _column_value(member: str, column: str, bins: int, value: float, classes: Classes) -> ColumnValue:
    """Return a column's line of the report, with the threshold that its value may reach by chance."""
    if bins == 1:  # One bin always has the value 0, even if the column does tell something.
        return ColumnValue(member=member, column=column, bins=bins, value=None, chance=None)
    chance = round(classes.noise * float(chdtri(bins - 1, CHANCE)), 3)
    return ColumnValue(member=member, column=column, bins=bins, value=value, chance=chance)


# A partner


def _follow(side: Side, names: list[str], sample: Sample) -> Script[list[str]]:
    """Let the label holder value this partner's columns, and return notes."""
    holder = side.terms.holder
    session = yield from start_session(side, holder)
    person_of_row = yield from computed(sample.persons_in, sample.training)
    no_portions = np.zeros((sample.ids, 2))  # A partner passes zeros for the label holder's inputs.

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
        circuit = information_values(session.party, bins, bin_counts, no_portions, np.zeros(2))
        yield from session.run(circuit, "valuing the columns", start, len(names))
        without_value += [column.name for column in columns if column.bins == 1]

    notes = [unknown_values_note(holder)]
    if without_value:
        notes.append(f"no value for {listed(tuple(without_value))}: fewer than {BIN_PEOPLE} people differ there")
    return notes


def unknown_values_note(holder: str) -> str:
    """Return what a partner is told in place of a result."""
    return f"only {holder} learns the information values"


def bins_of(cells: Array, levels: int, person_of_row: Array) -> Array:
    """Return each row's bin in one column, int8 [rows], from 0. Each bin has `BIN_PEOPLE` persons, or is the only one.

    The bins are those of the finest scorecard. Levels without a bin of their own share one. Missing numbers that are
    too few for a bin join the largest.

    Args:
        cells: the column, as in `People.x`.
        levels: its number of levels; 0 for a number.
        person_of_row: numbered from 0.
    """
    # Each input is a rule that defines one bin: from a cut on, one level, or missing. Bin 0 has all other rows.
    inputs = inputs_of(cells[None], [levels], BIN_PEOPLE, MAX_CUTS, person_of_row)
    is_missing = np.isnan(cells)
    bins = np.zeros(len(cells), np.int8)
    for number, input in enumerate(inputs, 1):  # Cuts come in rising order, so a number ends in the bin of its last.
        if input.kind == "from":
            bins[cells >= input.at] = number
        elif input.kind == "level":
            bins[cells == input.at] = number
        else:
            bins[is_missing] = number
    has_bin_for_missing = any(input.kind == "missing" for input in inputs)
    if not levels and inputs and not has_bin_for_missing:
        bins[is_missing] = np.bincount(bins[~is_missing]).argmax()
    return bins
