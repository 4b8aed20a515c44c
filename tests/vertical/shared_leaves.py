"""Made-up trees with shared leaves, and what both members' parts give if they are put together in the clear."""

import numpy as np

from p2pfl.vertical.tree_models import Question, Turn
from tests.vertical.pair import split


def made_up_turns(trees, levels, holder_x, partner_x, partner_share=0.5, seed=0):
    """Return the label holder's and the partner's turn. Each question cuts at the value of some row."""
    random = np.random.default_rng(seed)
    is_partners = random.random((trees, levels)) < partner_share
    shares = split(random.integers(-(2**15), 2**15, (trees, 2**levels)), np.uint32, seed)

    def question(x):
        column = int(random.integers(len(x)))
        at = float(np.nan_to_num(random.choice(x[column])))
        return Question(column=column, at=at, is_level=False, if_missing=bool(random.integers(2)))

    def turn(is_own, x, leaves):
        questions = tuple(tuple(question(x) if each else None for each in of_tree) for of_tree in is_own)
        return Turn(questions=questions, leaves=tuple(map(tuple, leaves.tolist())))

    return turn(~is_partners, holder_x, shares[0]), turn(is_partners, partner_x, shares[1])


def sums_in_clear(holder, partner, holder_x, partner_x):
    """Return the sum of each row's leaves under two members' turns."""
    sums = np.zeros(holder_x.shape[1], np.int64)
    leaves = (holder.shares + partner.shares).view(np.int32)
    for of_tree, ours, theirs in zip(leaves, holder.questions, partner.questions, strict=True):
        answers = [own.of(holder_x) if own else other.of(partner_x) for own, other in zip(ours, theirs, strict=True)]
        sums += of_tree[2 ** np.arange(len(answers)) @ np.array(answers)]
    return sums
