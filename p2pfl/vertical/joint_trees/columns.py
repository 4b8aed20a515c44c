"""The two things that `tree.py` needs of the members' columns to grow a tree on secret shares.

The label holder and one partner each have candidate splits of their own columns, called *questions*, such as
"age >= 40?" (`questions.py`). Neither sees the other's. Questions are numbered across both, the label holder's first.

* To choose a question, a tree needs for each one the sum of shared gradients over one of its sides: `side_sums`.
* To split its nodes, it needs all rows' answers to the chosen question: `answers_to`.

*Rows* are the label holder's. It may have several for an id, where a partner has one; `Duplicates` converts shared
values between one for each row and one for each id. A member is named by its *place*, `HOLDER` or `PARTNER`.

Both members call the same functions. A `Circuit` is a generator that pauses whenever they must exchange messages.
"""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares.gates import Circuit, together
from p2pfl.vertical.joint_trees.questions import Candidates, factors_of
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.shares.duplicates import Duplicates
from p2pfl.vertical.shares.party import HOLDER, PARTNER, Party
from p2pfl.vertical.shares.sums import HintedMatrix, hinted_matrix
from p2pfl.vertical.shares.words import select, times
from p2pfl.vertical.tree_models import Question


class Sizes(NamedTuple):
    """The sizes that both members know.

    Attributes:
        rows: the number of all rows. Those in training come first, and the held-out ones follow.
        training_rows: the number of rows in training.
        run_lengths: for each member by its place, the number of questions in each of its runs. A *run* is a list of
            questions that belong together, such as the rising cuts of one column.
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
        owner: the place of the member that knows them in the clear; None if they are secret-shared.
        flags: uint8 [rows]: the answers, or shares of them. If the other member is the owner, they are a placeholder.
    """

    owner: int | None
    flags: Array

    def where_yes(self, party: Party, x: Array) -> Circuit[Array]:
        """Return `x`, shared values [n, ...] of the first n rows, with zeros in the rows that say no: one round."""
        flags = self.flags[: len(x)]
        if self.owner is None:
            return select(party, flags, x)
        return times(party, self.owner, flags, x)


@dataclass(frozen=True)
class Columns:
    """One member's handle on both members' columns. `columns_of` makes it.

    Attributes:
        candidates: this member's questions.
        factors: for each of these, the number by which `scores.py` multiplies its score.
        matrices: by place, a handle on each member's private matrix, with a line for each of its questions. Its `times`
            multiplies the matrix by shared vectors under encryption, and gives shares of the product.
        duplicates: converts between all ids and all rows.
        training_duplicates: converts between the ids and the rows in training.
    """

    party: Party
    sizes: Sizes
    candidates: Candidates
    factors: Array
    matrices: list[HintedMatrix]
    duplicates: Duplicates
    training_duplicates: Duplicates

    def side_sums(self, vectors: Array) -> Circuit[Array]:
        """Return for each question the shared sums of `vectors` over the rows that give its rarer answer.

        `vectors` are shared uint32 [rows in training, ...], and the result is [questions, ...]. A sum is negated if the
        rarer answer is no; trees use only its absolute value. It has the small error of an encrypted product.
        """
        by_row = vectors.reshape(len(vectors), -1)
        by_id = yield from self.training_duplicates.gather(self.party, by_row)  # sums the rows of each id
        products = yield from together(self.matrices[HOLDER].times(by_row), self.matrices[PARTNER].times(by_id))
        # To be sparse, a matrix gives only a question's sum minus that of the next question in its run. Undo that.
        lengths = np.array([*self.sizes.run_lengths[HOLDER], *self.sizes.run_lengths[PARTNER]])
        return sums_to_end_of_run(np.concatenate(products), lengths).reshape(-1, *vectors.shape[1:])

    def answers_to(self, owner: int, question: Question | None) -> Circuit[Answers]:
        """Return all rows' answers to a question of the member `owner`. The other member passes None for it."""
        x = self.candidates.x
        ids = self.duplicates.people
        has_duplicates = self.duplicates.rows > ids
        length = self.sizes.rows if owner == HOLDER else ids
        flags = np.zeros(length, np.uint8) if question is None else question.of(x).astype(np.uint8)
        if owner == HOLDER or not has_duplicates:
            return Answers(owner, flags)
        # The partner has an answer for each id, and only the label holder may know which rows an id has. So the
        # answers are copied to the rows as shares.
        shared_flags = yield from self.duplicates.spread_flags(self.party, PARTNER, flags)
        return Answers(None, shared_flags)


def columns_of(party: Party, sizes: Sizes, sample: Sample, candidates: Candidates) -> Circuit[Columns]:
    """Prepare the encrypted products with both members' matrices. `sample` and `candidates` are this member's."""
    own_matrix = candidates.matrix()
    matrices = []
    for owner, length in ((HOLDER, sizes.training_rows), (PARTNER, sample.training_ids)):
        matrix = own_matrix if owner == party.place else None
        shape = (sizes.questions_of(owner), length)
        hinted = yield from hinted_matrix(party, owner, matrix, shape)
        matrices.append(hinted)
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
    """Return for each of `values` [questions, k] the sum of itself and those after it in its run.

    For example, the values 1, 2, 3, 4, 5 in runs of the lengths 3 and 2 give 6, 5, 3, 9, 5.
    """
    running = np.cumsum(values, axis=0, dtype=values.dtype)
    last_of_run = np.repeat(np.cumsum(run_lengths) - 1, run_lengths)
    return np.asarray(running[last_of_run] - running + values)
