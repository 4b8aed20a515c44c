"""Scores people with trees that two members hold together, so that one learns each score and the other nothing.

The *label holder*, which scores, has trained the trees with a *partner* that has other columns about the same people.
At each level a tree asks a yes-or-no *question* about a column of either member, and the *answers* select a leaf. A
person's score is the sum of these leaves. A `Turn` is one member's part of the trees: its own questions, and its secret
share of each leaf's value.

Beforehand, the partner encrypts its answers about all its people (`encrypt_answers`), packed into *entries* of 24 bits.
Each person gets a random *place* in the encrypted vectors, and a *record* with that place and the encrypted entries.
The label holder looks up the records of the people whom it scores (`scoring.py`). Then it runs `holder_sums` while the
partner runs `partner_sums`. Both are *circuits*: generators that pause whenever the two must exchange messages.

1. The label holder sends a *hint*, an encrypted form of the place. From it both get additive shares of the entries.
2. They convert these into shares of single bits, the partner's answers.
3. The answers of both select a leaf in each tree, and each member sums its shares of these leaves.
4. The sum is set to 0 for a *stranger*, a person whom the partner does not know, and opened to the label holder.

The cost is the same for each row, however many people the partner has. docs/design/vertical-shares.md has the argument.
"""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import Malformed
from p2pfl.crypto.draws import Array, Entropy, drawn
from p2pfl.crypto.suite import Suite
from p2pfl.mpc.shares.bits import pack, unpack
from p2pfl.mpc.shares.circuits import bits_of, open_words, select
from p2pfl.mpc.shares.gates import Circuit, Roles, Scale, Send, result_of
from p2pfl.vertical.crypto.homomorphic.entries import ENTRY_BITS, ERROR_BITS, EntryReader, encrypt_entries, owner_shares
from p2pfl.vertical.crypto.homomorphic.ring_lwe import N
from p2pfl.vertical.crypto.tag_table import table_cells
from p2pfl.vertical.shares.party import HOLDER, PARTNER, roles_at
from p2pfl.vertical.tree_models import Turn

HOLDER_ROLES, PARTNER_ROLES = roles_at(HOLDER), roles_at(PARTNER)
BATCH_ROWS, BATCH_LEAVES = 512, 1 << 20
"""The most rows that are scored at a time, and the most leaves of these rows together. That bounds the memory."""


class EncryptedAnswers(NamedTuple):
    """A partner's answers about all its people, encrypted with ring-LWE over polynomials of N coefficients.

    Attributes:
        secrets: the secret key of each entry, which stays with the partner, int8 [entries, N].
        keys: the public key of each entry, for the label holder, uint32 [entries, `KEY_WORDS`].
        records: each person's place, and then its encrypted entries, uint32 [people, 1 + entries].
    """

    secrets: Array
    keys: Array
    records: Array


def encrypt_answers(suite: Suite, salt: bytes, turn: Turn, x: Array, entropy: Entropy) -> EncryptedAnswers:
    """Encrypt a partner's answers about the people `x` [columns, people]. `salt` seeds the public polynomials."""
    people = x.shape[1]
    entries = np.zeros((turn.entries(is_partner=True), people), np.uint32)
    for number, question in enumerate(turn.own_questions):
        entry, bit = divmod(number, ENTRY_BITS)
        entries[entry] |= question.of(x).astype(np.uint32) << bit
    size = table_cells(people)  # the length of the encrypted vectors, which exceeds the number of people
    random_order = np.argsort(drawn(suite, entropy, (size,), "<u8"))
    places = random_order[:people]  # Being random, a place tells nothing of a person's id or row.
    secrets, keys, encrypted = encrypt_entries(suite, salt, size, places, entries.T, entropy)
    return EncryptedAnswers(secrets, keys, np.column_stack([places.astype(np.uint32), encrypted]))


class _Records(NamedTuple):
    """What the label holder has looked up. For a stranger, the place and the entries are random.

    Attributes:
        is_known: whether the partner knows the row's person, bool [rows].
        places: uint32 [rows].
        encrypted: the encrypted entries, uint32 [rows, entries].
    """

    is_known: Array
    places: Array
    encrypted: Array


def _parse_records(values: Array, entries: int, size: int) -> _Records:
    """Split looked-up values, uint64 [rows, words]: each is a check word and a record. Places must be below `size`."""
    check_words, record_words = values[:, 0], values[:, 1:]
    is_known = check_words == 0  # For a stranger, all words are random.
    records = np.ascontiguousarray(record_words).view("<u4")  # as in `EncryptedAnswers.records`, perhaps padded
    stated_places, encrypted = records[:, 0], records[:, 1 : 1 + entries]
    # A stranger goes through the same steps, at a random place. At a fixed one, the time would tell of strangers.
    places = np.where(is_known, stated_places, stated_places % size)
    if places.max() >= size:
        raise Malformed("its table names a place that does not exist")
    return _Records(is_known, places, encrypted)


def holder_sums(
    turn: Turn, reader: EntryReader, values: Array, x: Array, progress: Callable[[int], None]
) -> Circuit[tuple[Array, Array]]:
    """Return whether the partner knows each row's person, and the sum of its leaves, int32 [rows]; 0 for a stranger.

    Args:
        turn: the label holder's part of its trees with this partner.
        reader: makes the hints, and the label holder's shares of the entries.
        values: what the look-up in the partner's table gave for each row, uint64 [rows, words].
        x: the label holder's columns, [columns, rows].
        progress: is told how many rows are done.

    Raises:
        Malformed: the table names a place that it does not have.
    """
    # A record has the partner's answers for one person. We count its entries from our `turn`, the label holder's.
    entries_per_record = turn.entries(is_partner=False)
    is_known, places, encrypted = _parse_records(values, entries_per_record, reader.size)
    asks_partner = ~turn.is_own  # bool [trees, levels]
    sums = []
    for batch in _batches(turn, len(values)):
        hints, entry_shares = reader.read(places[batch], encrypted[batch])
        yield from result_of(Send("hints", HOLDER, PARTNER, hints))
        answer_shares = np.zeros((len(hints), *asks_partner.shape), np.uint8)
        answer_shares[:, ~asks_partner] = _own_answers(turn, x[:, batch])
        answer_shares[:, asks_partner] = yield from _partner_answers(HOLDER_ROLES, entry_shares, asks_partner.sum())
        sum_shares = yield from _sum_of_leaves(HOLDER_ROLES, turn, answer_shares)
        opened = yield from _open_if_known(sum_shares, is_known[batch])
        sums.append(opened.view(np.int32))
        progress(batch.stop)
    return is_known, np.concatenate(sums)


def partner_sums(turn: Turn, secrets: Array, rows: int) -> Circuit[None]:
    """Take the partner's side of `holder_sums` for so many rows, with `EncryptedAnswers.secrets`.

    Both sides request the same operations. Where only the label holder has an input, the partner passes zeros.
    """
    asks_partner = turn.is_own  # bool [trees, levels]
    for batch in _batches(turn, rows):
        count = batch.stop - batch.start
        hints = yield from result_of(Send("hints", HOLDER, PARTNER, np.zeros((count, N), np.uint32)))
        entry_shares = owner_shares(hints, secrets)
        answer_shares = np.zeros((count, *asks_partner.shape), np.uint8)
        answer_shares[:, asks_partner] = yield from _partner_answers(PARTNER_ROLES, entry_shares, asks_partner.sum())
        sum_shares = yield from _sum_of_leaves(PARTNER_ROLES, turn, answer_shares)
        yield from _open_if_known(sum_shares, is_known=np.zeros(count, bool))


def _batches(turn: Turn, rows: int) -> list[slice]:
    leaves = sum(len(of_tree) for of_tree in turn.leaves)
    size = min(BATCH_ROWS, BATCH_LEAVES // max(leaves, 1))
    return [slice(start, min(start + size, rows)) for start in range(0, rows, size)]


def _own_answers(turn: Turn, x: Array) -> Array:
    """Return the label holder's answers, bool [rows, its questions]. They are its shares; the partner's are 0."""
    answers = [question.of(x) for question in turn.own_questions]
    return np.array(answers, bool).reshape(len(answers), x.shape[1]).T


def _partner_answers(roles: Roles, entry_shares: Array, questions: int) -> Circuit[Array]:
    """Turn additive shares of the entries, [rows, entries], into xor shares of their bits, [rows, questions]."""
    rows, entries = entry_shares.shape
    # The two shares add up to a word whose lowest `ERROR_BITS` are noise of the encryption. The entry is above them.
    packed_bits = yield from bits_of(roles, entry_shares, ERROR_BITS + ENTRY_BITS)
    bits = unpack(packed_bits[ERROR_BITS:], rows * entries)  # [ENTRY_BITS, rows * entries]
    bits_by_row = bits.T.reshape(rows, entries * ENTRY_BITS)
    return bits_by_row[:, :questions]  # The last entry may have unused bits.


def _sum_of_leaves(roles: Roles, turn: Turn, answer_shares: Array) -> Circuit[Array]:
    """Return shares of each row's sum of leaves, uint32 [rows], from shares of all answers, [rows, trees, levels]."""
    rows, trees, levels = answer_shares.shape
    leaves = np.tile(turn.shares, (rows, 1))  # [rows * trees, leaves that are left]
    for level in reversed(range(levels)):  # Each answer keeps one half of the leaves, until one is left.
        if_no, if_yes = np.split(leaves, 2, axis=1)
        answers = pack(answer_shares[:, :, level].ravel())
        change = yield from select(roles, answers, if_yes - if_no)  # the difference where the answer is yes, else 0
        leaves = if_no + change
    return np.asarray(leaves.reshape(rows, trees).sum(axis=1, dtype=np.uint32))


def _open_if_known(sum_shares: Array, is_known: Array) -> Circuit[Array]:
    """Open the sums to the label holder, times its flags `is_known`: a stranger's sum would tell about the leaves."""
    # The label holder multiplies its own share by the flags. `Scale` gives shares of the flags times the partner's.
    gate = Scale(chooser=HOLDER, offerer=PARTNER, flags=is_known.astype(np.uint8), words=sum_shares[:, None])
    product = yield from result_of(gate)
    return (yield from open_words("score", is_known * sum_shares + product[:, 0], readers=(HOLDER,)))
