"""Scores people with a vertical model, whose columns belong to several members. This is the logic, without I/O.

The *label holder*, the member that scores, needs a *record* from each *partner* for each person: the partner's score in
a linear model, or its answers (left or right) to the trees' splits on its columns. A partner learns how many people are
scored, and not who. docs/design/matching.md has the argument.

A partner calls `scoring_table`, which hides all its records in an array of random-looking *cells*. A person's *tag*, a
hash of the id under the partner's key, picks some cells, which together give that person's 64-bit *words*. The first
word is 0, and the others hold the record. A stranger's tag gives random words, so the first word shows whether the
partner knows the person. The label holder calls `score`, whose `Lookup` obtains tags and reads the table.

Some trees have *shared leaves*, whose values are secret-shared between the two members. A record then holds the answers
packed into encrypted *entries*, and `shared_scoring.py` turns them into scores.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig, Malformed
from p2pfl.crypto.draws import Array, Entropy
from p2pfl.crypto.suite import Suite
from p2pfl.mpc.runtime.script import Progress
from p2pfl.vertical.alignment.curve_matching import pieces
from p2pfl.vertical.crypto.curve_products import Multiplier, products
from p2pfl.vertical.crypto.homomorphic.entries import ENTRY_BITS
from p2pfl.vertical.crypto.homomorphic.ring_lwe import KEY_WORDS, N
from p2pfl.vertical.crypto.matching import Key
from p2pfl.vertical.crypto.tag_table import read_table, table_cells, write_table
from p2pfl.vertical.inference.shared_scoring import EncryptedAnswers, encrypt_answers
from p2pfl.vertical.models import Model, Part
from p2pfl.vertical.rows.people import People
from p2pfl.vertical.scoring_words import words_for, words_for_entries
from p2pfl.vertical.tree_models import Trees

TOGETHER, ALONE = "together", "alone"
MAX_TABLE_BYTES = 2 << 30
"""The label holder holds a partner's table in memory, so a partner must not make it larger than this."""
WORD_BYTES = 8
SALT_BYTES = 32
ENTRY_KEY_BYTES = 4 * KEY_WORDS


@dataclass(frozen=True)
class ScoringTable:
    """A partner's table with the records of all its people, and its keys.

    Attributes:
        salt: random bytes that are hashed with each id. They also identify the table.
        secret: the secret of the key under which tags are computed. It serves no other table.
        entry_secrets: the secret key of each encrypted entry; empty unless the leaves are shared.
        entry_keys: the public key of each entry; empty unless the leaves are shared.
        cells: uint64 [cells, words].
    """

    salt: bytes
    secret: bytes = field(repr=False)
    entry_secrets: Array = field(repr=False)
    entry_keys: Array = field(repr=False)
    cells: Array = field(repr=False)


class Answers(NamedTuple):
    """What a partner's table says about the people of some rows.

    Attributes:
        is_known: whether the partner knows each, bool [rows].
        given: its scores or answers, [scores or questions, rows]. They mean nothing for those whom it does not know.
    """

    is_known: Array
    given: Array


def table_bytes(cells: int, words: int, entries: int) -> int:
    """Return the size of what the label holder gets of a `ScoringTable`: its `entry_keys`, and then its `cells`."""
    return entries * ENTRY_KEY_BYTES + cells * words * WORD_BYTES


def fits_into_table(people: int, words: int, entries: int) -> bool:
    """Return whether a `ScoringTable` is small enough, with so many people, and words and entries for each."""
    return SALT_BYTES + table_bytes(table_cells(people), words, entries) <= MAX_TABLE_BYTES


def answers_fit_into_table(people: int, questions: int, *, has_open_leaves: bool) -> bool:
    """Return whether a table can hold so many people's answers to so many splits.

    `has_open_leaves` says that the label holder knows the leaves' values, so that the answers are not encrypted.
    """
    if has_open_leaves:
        return fits_into_table(people, words_for(questions), entries=0)
    entries = math.ceil(questions / ENTRY_BITS)
    return fits_into_table(people, words_for_entries(entries), entries)


def keys_and_cells(data: Array, words: int, entries: int) -> tuple[Array, Array]:
    """Return a table's `entry_keys` and `cells` from their bytes, uint8 [`table_bytes`]."""
    keys, cells = np.split(data, [entries * ENTRY_KEY_BYTES])
    return keys.view("<u4").reshape(entries, KEY_WORDS), cells.view("<u8").reshape(-1, words)


def scoring_table(
    suite: Suite, part: Part, people: People, entropy: Entropy, progress: Progress, multiplier: Multiplier = products
) -> ScoringTable:
    """Return a partner's new table. `people` has one row for each person.

    Raises:
        InvalidConfig: the table would be too large.
    """
    if not fits_into_table(len(people.ids), part.words, part.entries):
        raise InvalidConfig(
            f"{len(people.ids):,} people are too many for trees that ask so many questions; "
            "train again with fewer --trees"
        )
    # Each table gets a new key. Otherwise the label holder could read it with its tags from an earlier table,
    # and these look-ups would not count toward its limit.
    salt, secret = entropy(SALT_BYTES), entropy(Key.SECRET_BYTES)
    encrypted = _records(suite, salt, part, people.x, entropy)
    data = np.ascontiguousarray(encrypted.records).view(np.uint8)  # [rows, bytes of a record]
    values = np.zeros((len(people.ids), part.words), "<u8")
    # Each record goes to its person's line, after the first word, which stays 0.
    values.view(np.uint8)[people.id_of_row, WORD_BYTES : WORD_BYTES + data.shape[1]] = data

    key = Key(suite, salt, secret, multiplier)
    all_pieces = pieces(suite.name, len(people.ids))
    tags = []
    for done, piece in enumerate(all_pieces):
        progress("preparing to score", done, len(all_pieces))
        tags.append(key.tags(people.ids[piece], part.words))
    cells = write_table(suite, np.concatenate(tags), values, entropy)
    return ScoringTable(salt, secret, encrypted.secrets, encrypted.keys, cells)


def _records(suite: Suite, salt: bytes, part: Part, x: Array, entropy: Entropy) -> EncryptedAnswers:
    """Return each row's record for the table. Only under shared leaves is it encrypted, and comes with keys."""
    if part.turn is not None:  # the partner's part of trees with shared leaves
        return encrypt_answers(suite, salt, part.turn, x, entropy)
    given = part.of(x).T  # [rows, answers or scores]
    is_part_of_trees = part.score is None
    records = np.packbits(given, axis=1) if is_part_of_trees else given.astype("<f8")
    return EncryptedAnswers(np.empty((0, N), np.int8), np.empty((0, KEY_WORDS), np.uint32), records)


def answers_in(cells: Array, tags: Array, model: Model, partner: str) -> Answers:
    """Return what the `cells` of a partner's table hold for the people with these tags, if no leaves are shared.

    Raises:
        Malformed: a score is no number.
    """
    values = read_table(cells, tags)
    is_known = values[:, 0] == 0
    words = values[:, 1:].copy()
    words[~is_known] = 0  # A stranger's random words could read as NaN.
    if isinstance(model.together, Trees):
        data = np.frombuffer(words.tobytes(), np.uint8).reshape(len(words), WORD_BYTES * words.shape[1])
        questions = model.widths[partner]
        return Answers(is_known, np.unpackbits(data, axis=1, count=questions).T.astype(bool))
    scores = words.view("<f8")
    if not np.isfinite(scores).all():
        raise Malformed("a score is no number")
    return Answers(is_known, scores.T)


@dataclass(frozen=True)
class Scores:
    """One entry for each row that was to be scored.

    Attributes:
        values: the predicted number, or the probability of the second class; NaN if the row cannot be read.
        models: `together` or `alone`; empty if the row cannot be read.
        notes: why the model trained alone was used, or why the row cannot be read; else empty.
        given: each partner's scores or answers for the rows that are scored together; empty if there are none.
    """

    values: Array
    models: list[str]
    notes: list[str]
    given: dict[str, Array] = field(default_factory=dict)

    def rows_of(self, model: str) -> Array:
        """Return the rows that were scored `together`, or `alone`."""
        return np.flatnonzero([each == model for each in self.models])


Lookup = Callable[[Sequence[bytes], Array], Mapping[str, Answers | str]]
"""Takes some rows' ids and own columns. Returns for each partner its answers about them, or why it gave none."""


def score(model: Model, x: Array, ids: Sequence[bytes], problems: Mapping[int, str], look_up: Lookup) -> Scores:
    """Score rows by the joint model where all partners know the person, and else by the one trained alone.

    Args:
        model: the label holder's model.
        x: its own columns, [columns, rows].
        ids: each row's cleaned id; empty if it has none.
        problems: by row, why it cannot be read. Nobody is asked about such rows.
        look_up: asks the partners.
    """
    scores = Scores(model.predict(x), [ALONE] * len(ids), [""] * len(ids))
    has_partners = bool(model.widths)  # `widths` has the number of values that each partner gives.
    if has_partners:
        rows = []
        for row, row_id in enumerate(ids):
            if not row_id:
                scores.notes[row] = "the row has no id"
            elif row_id.decode() in model.placeholders:  # such as a code for "unknown", which names nobody
                scores.notes[row] = "the id is a placeholder"
            elif row not in problems:
                rows.append(row)
        if rows:
            _score_together(scores, np.array(rows), model, x, ids, look_up)
    for row, problem in problems.items():
        scores.values[row] = np.nan
        scores.models[row] = ""
        scores.notes[row] = problem
    return scores


def _score_together(scores: Scores, rows: Array, model: Model, x: Array, ids: Sequence[bytes], look_up: Lookup) -> None:
    """Put the joint model's results for these `rows` into `scores`, or else a note that says why there is none."""
    given = {}
    for partner, answers in look_up([ids[row] for row in rows], x[:, rows]).items():
        if isinstance(answers, str):
            add_note(scores, rows, answers)
        else:
            add_note(scores, rows[~answers.is_known], f"{partner} does not know this person")
            given[partner] = answers.given

    is_joint = np.array([not scores.notes[row] for row in rows])
    if is_joint.any():
        joint_rows = rows[is_joint]
        known = {partner: values[:, is_joint] for partner, values in given.items()}
        scores.values[joint_rows] = model.predict(x[:, joint_rows], known)
        scores.given.update(known)
        for row in joint_rows:
            scores.models[row] = TOGETHER


def add_note(scores: Scores, rows: Array | Sequence[int], note: str) -> None:
    """Append a note to those that these rows have."""
    for row in rows:
        scores.notes[row] = f"{scores.notes[row]}; {note}" if scores.notes[row] else note
