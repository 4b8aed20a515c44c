"""What a tree needs of both members' columns: for each question a sum over the rows, and the rows' answers to one.

*Rows* are the label holder's. It may have several for an id, where a partner has one; `Duplicates` carries shared
values between the two. Questions are numbered across both members, the label holder's first.
"""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.crypto.shares.gates import Circuit, together
from p2pfl.vertical.joint_trees.questions import Candidates, factors_of
from p2pfl.vertical.models import Question
from p2pfl.vertical.sample import Sample
from p2pfl.vertical.shares.duplicates import Duplicates
from p2pfl.vertical.shares.party import HOLDER, PARTNER, Party
from p2pfl.vertical.shares.sums import HintedMatrix, hinted_matrix
from p2pfl.vertical.shares.words import select, times


class Sizes(NamedTuple):
    """What both members of a turn know. Of all rows, those in training come first.

    Attributes:
        run_lengths: `Candidates.run_lengths` of the label holder, and of the partner.
    """

    rows: int
    training_rows: int
    run_lengths: tuple[tuple[int, ...], tuple[int, ...]]

    def questions_of(self, owner: int) -> int:
        """Return how many questions a member has."""
        return sum(self.run_lengths[owner])


class Answers(NamedTuple):
    """The rows' answers to one question, 1 for yes.

    Attributes:
        owner: the member that knows them; None if they are shared.
        flags: uint8 [rows]. At a member that is not the owner, only their shape counts.
    """

    owner: int | None
    flags: Array

    def where_yes(self, party: Party, x: Array) -> Circuit[Array]:
        """Return shared words [n, ...] of the first n rows, with zeros for those that say no: one round."""
        flags = self.flags[: len(x)]
        if self.owner is None:
            return select(party, flags, x)
        return times(party, self.owner, flags, x)


@dataclass(frozen=True)
class Columns:
    """One member's side of both members' columns in a turn.

    Attributes:
        candidates: this member's questions.
        factors: `factors_of` these questions.
        matrices: each member's `Candidates.matrix`, by its place.
        duplicates: between all ids and all rows.
        training_duplicates: between those in training.
    """

    party: Party
    sizes: Sizes
    candidates: Candidates
    factors: Array
    matrices: list[HintedMatrix]
    duplicates: Duplicates
    training_duplicates: Duplicates

    def side_sums(self, vectors: Array) -> Circuit[Array]:
        """Return for each question the sums over its smaller side, up to their sign, with the error of the product.

        `vectors` are shared uint32 [rows in training, ...], and the result is [questions, ...].
        """
        by_row = vectors.reshape(len(vectors), -1)
        by_id = yield from self.training_duplicates.gather(self.party, by_row)
        products = yield from together(self.matrices[HOLDER].times(by_row), self.matrices[PARTNER].times(by_id))
        lengths = np.array([*self.sizes.run_lengths[HOLDER], *self.sizes.run_lengths[PARTNER]])
        return sums_to_end_of_run(np.concatenate(products), lengths).reshape(-1, *vectors.shape[1:])

    def answers_to(self, owner: int, question: Question | None) -> Circuit[Answers]:
        """Return all rows' answers to a question, which is None at the member that does not own it."""
        x = self.candidates.x
        has_duplicates = self.duplicates.rows > self.duplicates.people
        length = self.sizes.rows if owner == HOLDER else self.duplicates.people
        flags = np.zeros(length, np.uint8) if question is None else question.of(x).astype(np.uint8)
        if owner == HOLDER or not has_duplicates:
            return Answers(owner, flags)
        # The partner must not learn whose the rows are, so nobody knows their answers.
        shared_flags = yield from self.duplicates.spread_flags(self.party, PARTNER, flags)
        return Answers(None, shared_flags)


def columns_of(party: Party, sizes: Sizes, sample: Sample, candidates: Candidates) -> Circuit[Columns]:
    """Exchange the hints for both members' matrices. `sample` and `candidates` are this member's."""
    own_matrix = candidates.matrix()
    matrices = []
    for owner, length in ((HOLDER, sizes.training_rows), (PARTNER, sample.training_ids)):
        matrix = own_matrix if owner == party.place else None
        matrices.append((yield from hinted_matrix(party, owner, matrix, (sizes.questions_of(owner), length))))
    id_of_row = sample.id_of_row if party.is_holder else None
    id_of_training_row = sample.id_of_row[sample.training] if party.is_holder else None
    return Columns(
        party,
        sizes,
        candidates,
        factors_of(candidates.yes_shares),
        matrices,
        Duplicates(sample.ids, sizes.rows, id_of_row),
        Duplicates(sample.training_ids, sizes.training_rows, id_of_training_row),
    )


def sums_to_end_of_run(values: Array, run_lengths: Array) -> Array:
    """Return for each of `values` [questions, k] the sum of itself and those after it in its run."""
    running = np.cumsum(values, axis=0, dtype=values.dtype)
    last_of_run = np.repeat(np.cumsum(run_lengths) - 1, run_lengths)
    return np.asarray(running[last_of_run] - running + values)
