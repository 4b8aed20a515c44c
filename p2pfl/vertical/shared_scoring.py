"""Scoring under shared leaves, without I/O. The label holder gets the sum of a person's leaves, and no answer.

Two members have trained trees together: the *label holder*, which scores, and a *partner* with other columns about the
same people. A tree asks one yes-or-no *question* at each level, about a column of either member, and the *answers*
select a leaf. Each member has only a secret share of each leaf's value. A `Turn` is one member's part of these trees. A
*stranger* is a person whom the partner does not know.

A partner packs its answers into *entries* of 24 bits, encrypts these (`crypto/homomorphic/entries.py`), and gives each
person a secret *place*. Its table for scoring (`scoring.py`) holds each person's place and encrypted entries. For each
row that the label holder has looked up there, the two then run a circuit:

1. The label holder sends a *hint*, which encodes the place but hides it. This gives both members shares of the entries.
2. An adder turns these into shares of the partner's answers.
3. All answers select the row's leaves, whose shares each member sums.
4. The sum is multiplied by whether the partner knows the person, and opened to the label holder.

The cost is the same for each row, however many people the partner has. docs/design/vertical-shares.md has the argument.
"""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import Malformed
from p2pfl.crypto.draws import Array, Entropy, drawn
from p2pfl.crypto.homomorphic.entries import ENTRY_BITS, ERROR_BITS, EntryReader, encrypt_entries, owner_shares
from p2pfl.crypto.homomorphic.ring_lwe import N
from p2pfl.crypto.shares.bits import pack, unpack
from p2pfl.crypto.shares.circuits import bits_of, open_words, select
from p2pfl.crypto.shares.gates import Circuit, Roles, Scale, Send, result_of
from p2pfl.crypto.suite import Suite
from p2pfl.crypto.tag_table import table_cells
from p2pfl.vertical.shares.party import HOLDER, PARTNER, roles_at
from p2pfl.vertical.tree_models import Turn

HOLDER_ROLES, PARTNER_ROLES = roles_at(HOLDER), roles_at(PARTNER)
BATCH_ROWS, BATCH_LEAVES = 512, 1 << 20
"""The most rows that are scored at a time, and the most leaves of these rows together. That bounds the memory."""


class EncryptedAnswers(NamedTuple):
    """A partner's answers about all its people.

    Attributes:
        secrets: stay with the partner, int8 [entries, N].
        keys: go to the label holder, uint32 [entries, `KEY_WORDS`].
        records: go into the table: each person's place, and then its encrypted entries, uint32 [people, 1 + entries].
    """

    secrets: Array
    keys: Array
    records: Array


def encrypt_answers(suite: Suite, salt: bytes, turn: Turn, x: Array, entropy: Entropy) -> EncryptedAnswers:
    """Encrypt a partner's answers about the people `x` [columns, people], for the table with this `salt`."""
    people = x.shape[1]
    entries = np.zeros((turn.entries(is_partner=True), people), np.uint32)
    for number, question in enumerate(turn.own_questions):
        entry, bit = divmod(number, ENTRY_BITS)
        entries[entry] |= question.of(x).astype(np.uint32) << bit
    # Places are drawn among as many as the table has cells. So they tell nothing of a person's id or row.
    size = table_cells(people)
    places = np.argsort(drawn(suite, entropy, (size,), "<u8"))[:people]
    secrets, keys, encrypted = encrypt_entries(suite, salt, size, places, entries.T, entropy)
    return EncryptedAnswers(secrets, keys, np.column_stack([places.astype(np.uint32), encrypted]))


def holder_sums(
    turn: Turn, reader: EntryReader, values: Array, x: Array, progress: Callable[[int], None]
) -> Circuit[tuple[Array, Array]]:
    """Return whether the partner knows each row's person, and the sum of its leaves, int32 [rows]; 0 for a stranger.

    Args:
        turn: the label holder's part of its trees with this partner.
        reader: for the partner's table.
        values: what that table holds for each row's person, uint64 [rows, words].
        x: the label holder's columns, [columns, rows].
        progress: is told how many rows are done.

    Raises:
        Malformed: the table names a place that it does not have.
    """
    is_known = values[:, 0] == 0  # The first word is 0 for a person in the table, and random for a stranger.
    records = np.ascontiguousarray(values[:, 1:]).view("<u4")  # As in `EncryptedAnswers`; random words for a stranger.
    # A stranger goes through the same steps, at a random place. At a fixed one, the time would tell of strangers.
    places = np.where(is_known, records[:, 0], records[:, 0] % reader.size)
    encrypted = records[:, 1 : 1 + turn.entries(is_partner=False)]
    if places.max() >= reader.size:
        raise Malformed("its table names a place that does not exist")
    is_own = turn.is_own  # bool [trees, levels]: the questions about this member's columns
    sums = []
    for batch in _batches(turn, len(values)):
        hints, entries = reader.read(places[batch], encrypted[batch])
        yield from result_of(Send("hints", HOLDER, PARTNER, hints))
        answers = np.zeros((len(hints), *is_own.shape), np.uint8)
        answers[:, is_own] = _own_answers(turn, x[:, batch])
        answers[:, ~is_own] = yield from _partner_answers(HOLDER_ROLES, entries, np.sum(~is_own))
        opened = yield from _opened_sums(HOLDER_ROLES, turn, answers, is_known[batch])
        sums.append(opened.view(np.int32))
        progress(batch.stop)
    return is_known, np.concatenate(sums)


def partner_sums(turn: Turn, secrets: Array, rows: int) -> Circuit[None]:
    """Take part in `holder_sums` for so many rows, with the `secrets` of the table. The partner gets nothing."""
    is_own = turn.is_own
    for batch in _batches(turn, rows):
        count = batch.stop - batch.start
        hints = yield from result_of(Send("hints", HOLDER, PARTNER, np.zeros((count, N), np.uint32)))
        entries = owner_shares(hints, secrets)
        answers = np.zeros((count, *is_own.shape), np.uint8)
        answers[:, is_own] = yield from _partner_answers(PARTNER_ROLES, entries, np.sum(is_own))
        yield from _opened_sums(PARTNER_ROLES, turn, answers, is_known=np.zeros(count, bool))


def _batches(turn: Turn, rows: int) -> list[slice]:
    size = min(BATCH_ROWS, BATCH_LEAVES // max(sum(map(len, turn.leaves)), 1))
    return [slice(start, min(start + size, rows)) for start in range(0, rows, size)]


def _own_answers(turn: Turn, x: Array) -> Array:
    """Return bool [rows, own questions]. They serve as the label holder's shares, beside zeros at the partner."""
    answers = [question.of(x) for question in turn.own_questions]
    return np.array(answers, bool).reshape(len(answers), x.shape[1]).T


def _partner_answers(roles: Roles, entries: Array, questions: int) -> Circuit[Array]:
    """Return shares of the answers, as flags [rows, questions] that xor to them, from shared `entries` [rows, k]."""
    # A plane has one bit of all entries. The lowest `ERROR_BITS` planes hold the noise of the encryption.
    planes = yield from bits_of(roles, entries, ERROR_BITS + ENTRY_BITS)
    flags = unpack(planes[ERROR_BITS:], entries.size)  # [bit of an entry, rows * k]
    return flags.T.reshape(len(entries), entries.shape[1] * ENTRY_BITS)[:, :questions]


def _opened_sums(roles: Roles, turn: Turn, answers: Array, is_known: Array) -> Circuit[Array]:
    """Open the sums of the leaves that shared `answers` [rows, trees, levels] select. Only the holder's flags count."""
    rows, trees, levels = answers.shape
    leaves = np.tile(turn.shares, (rows, 1))  # [rows * trees, leaves that are left]
    for level in reversed(range(levels)):  # Each answer keeps one half of the leaves, until one is left.
        if_no, if_yes = np.split(leaves, 2, axis=1)
        change = yield from select(roles, pack(answers[:, :, level].ravel()), if_yes - if_no)
        leaves = if_no + change
    sums = leaves.reshape(rows, trees).sum(axis=1, dtype=np.uint32)

    # A stranger's answers are arbitrary. Its sum would tell about the leaves, so it is multiplied by 0. The label
    # holder multiplies its own share by `is_known`, and the gate `Scale` does so with the partner's.
    product = yield from result_of(Scale(HOLDER, PARTNER, is_known.astype(np.uint8), sums[:, None]))
    return (yield from open_words("score", is_known * sums + product[:, 0], readers=(HOLDER,)))
