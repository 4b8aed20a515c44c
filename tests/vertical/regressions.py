"""Trains a joint regression without a network."""

from p2pfl.vertical.linear import partner_regression, regression
from p2pfl.vertical.models import joint_margins
from tests.vertical.members import matched, play, terms_of


def lead(side, sample):
    alone = yield from regression.train_alone(side, sample)
    return (yield from regression.lead(side, sample, alone, sample.training_ids))


def follow(side, sample):
    return partner_regression.follow(side, sample, [f"x{place}" for place in range(len(sample.x))])


def train(members, change=None, **keys):
    both = matched(terms_of(**keys), members)
    scripts = {name: (lead if name == "bank" else follow)(*each) for name, each in both.items()}
    return play(scripts, change), {name: sample for name, (_, sample) in both.items()}


def margins_of(found, samples):
    bank = samples["bank"]
    return joint_margins(found["bank"].model, bank.x[:, bank.held_out], list(found["bank"].given.values()))
