"""Joint scoring without I/O: a partner's table of values, blind look-ups in it, and the scores that follow.

A partner learns how many people are scored, and not who. docs/design/matching.md has the argument.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from p2pfl.core.errors import InvalidConfig, Malformed
from p2pfl.crypto.draws import Array, Entropy
from p2pfl.crypto.matching import Key, read_table, table_cells, write_table
from p2pfl.crypto.suite import Suite
from p2pfl.gossip.vertical.script import Progress
from p2pfl.vertical.matching import pieces
from p2pfl.vertical.models import Model, Part, Trees
from p2pfl.vertical.people import People

TOGETHER, ALONE = "together", "alone"
MAX_TABLE_BYTES = 2 << 30


@dataclass(frozen=True)
class ScoringTable:
    """A partner's values for all its people.

    Attributes:
        salt: of the ids' points. It also names the table.
        secret: of the partner's `Key`, which serves no other table.
        cells: uint64 [cells, words].
    """

    salt: bytes
    secret: bytes = field(repr=False)
    cells: Array = field(repr=False)


def words_of(model: Model, partner: str) -> int:
    """Return `Part.words` of a partner."""
    return 1 + (-(-model.widths[partner] // 64) if isinstance(model.together, Trees) else 1)


def scoring_table(suite: Suite, part: Part, people: People, entropy: Entropy, progress: Progress) -> ScoringTable:
    """Return a new table. `people` has one row for each person."""
    if 8 * table_cells(len(people.ids)) * part.words >= MAX_TABLE_BYTES:
        raise InvalidConfig(f"{len(people.ids):,} people are too many for trees that ask so many questions")
    given, values = part.of(people.x).T, np.zeros((len(people.ids), part.words), "<u8")
    data = np.packbits(given, 1) if part.score is None else np.ascontiguousarray(given, "<f8").view(np.uint8)
    values.view(np.uint8)[people.person, 8 : 8 + data.shape[1]] = data
    salt, secret = entropy(32), entropy(Key.SECRET_BYTES)
    key, parts, tags = Key(suite, salt, secret), pieces(suite.name, len(people.ids)), []
    for done, some in enumerate(parts):
        progress("preparing to score", done, len(parts))
        tags.append(key.tags(people.ids[some], values.shape[1]))
    return ScoringTable(salt, secret, write_table(suite, np.concatenate(tags), values, entropy))


def found_in(cells: Array, tags: Array, model: Model, partner: str) -> tuple[Array, Array]:
    """Return whether the partner knows each person, and its `Part.of`, which means nothing for the others.

    Raises:
        Malformed: a score is no number.
    """
    values = read_table(cells, tags)
    is_known = values[:, 0] == 0
    words = np.ascontiguousarray(values[:, 1:] * is_known[:, None])
    if isinstance(model.together, Trees):
        data = np.frombuffer(words.tobytes(), np.uint8).reshape(len(words), 8 * words.shape[1])
        return is_known, np.unpackbits(data, 1, model.widths[partner]).T.astype(bool)
    if not np.isfinite(words.view("<f8")).all():
        raise Malformed("a score is no number")
    return is_known, words.view("<f8").T


@dataclass(frozen=True)
class Scores:
    """One entry for each row that was to be scored.

    Attributes:
        values: the predicted number, or the probability of the second class; NaN if the row cannot be read.
        models: `together` or `alone`; empty if the row cannot be read.
        notes: why the model trained alone was used, or why the row cannot be read; else empty.
    """

    values: Array
    models: list[str]
    notes: list[str]


Lookup = Callable[[Sequence[bytes]], Mapping[str, tuple[Array, Array] | str]]
"""Asks all partners about distinct ids. Returns for each what `found_in` does, or why it gave no answer."""


def score(model: Model, x: Array, ids: Sequence[bytes], problems: Mapping[int, str], look_up: Lookup) -> Scores:
    """Score rows by the joint model where all partners know the person, and else by the one trained alone.

    `x` is as in `People`, and `ids` are cleaned, or empty. Nobody is asked about rows that have `problems`.
    """
    rows = np.array([row for row, name in enumerate(ids) if name and row not in problems], int)
    values, notes = model.predict(x), ["" if name or not model.widths else "the row has no id" for name in ids]
    models = [ALONE] * len(ids)
    if model.widths and len(rows):
        distinct = {name: place for place, name in enumerate(dict.fromkeys(ids[row] for row in rows))}
        person, given = np.array([distinct[ids[row]] for row in rows]), {}
        for partner, found in look_up(list(distinct)).items():
            why = found if isinstance(found, str) else f"{partner} does not know this person"
            for row in rows if isinstance(found, str) else rows[~found[0][person]]:
                notes[row] = f"{notes[row]}; {why}" if notes[row] else why
            if not isinstance(found, str):
                given[partner] = found[1][:, person]
        if (is_joint := np.array([not notes[row] for row in rows])).any():
            known = {partner: each[:, is_joint] for partner, each in given.items()}
            values[rows[is_joint]] = model.predict(x[:, rows[is_joint]], known)
            for row in rows[is_joint]:
                models[row] = TOGETHER
    for row, problem in problems.items():
        values[row], models[row], notes[row] = np.nan, "", problem
    return Scores(values, models, notes)
