"""Grows joint trees without a network, and opens them."""

import numpy as np

from p2pfl.vertical import trees
from p2pfl.vertical.joint_trees import members as joint_trees
from p2pfl.vertical.joint_trees.steps import PENALTY
from p2pfl.vertical.tree_models import LEAF_FRACTION
from tests.vertical.members import matched, play, terms_of


def lead(side, sample, alone_people=None):
    names = [f"x{place}" for place in range(len(sample.x))]
    alone = yield from trees.train_alone(side, sample, names)
    return (yield from joint_trees.lead(side, sample, names, alone, alone_people or sample.training_ids))


def grow(members, consents=(), seed=1, alone_people=None, **keys):
    """Return the run of joint trees without matching, and each member's sample."""
    both = matched(terms_of(**{"model": "trees", "trees": 2, "depth": 2, "rate": 0.5, **keys}), members, seed)
    scripts = {"bank": lead(*both["bank"], alone_people)}
    for partner in both["bank"][0].partners:
        scripts[partner] = joint_trees.follow(*both[partner], consents=partner in consents)
    return play(scripts), {name: sample for name, (_, sample) in both.items()}


def joined_trees(played, samples, partner):
    """Yield each tree of a turn in the clear: the rows' answers [levels, rows], and its leaves as margins."""
    model, bank = played["bank"].model, samples["bank"]
    ours, theirs = model.turns[partner], played[partner].turn
    partner_x = samples[partner].x[:, bank.id_of_row]
    for own, other, *shares in zip(ours.questions, theirs.questions, ours.leaves, theirs.leaves, strict=True):
        assert [each is None for each in own] == [each is not None for each in other]
        answers = [a.of(bank.x) if a else b.of(partner_x) for a, b in zip(own, other, strict=True)]
        leaves = np.array(shares, np.uint32).sum(0, dtype=np.uint32).view(np.int32)
        yield np.array(answers), leaves * model.unit / 2**LEAF_FRACTION


def node_numbers(answers):
    return 2 ** np.arange(len(answers)) @ answers.astype(int)


def steps_of(nodes, gradients, hessians, count):
    return (np.bincount(nodes, gradients, count) / (np.bincount(nodes, hessians, count) + PENALTY)).clip(-2, 2)
