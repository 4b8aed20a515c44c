"""Made-up members, and a rehearsal that records what each of them gets."""

import csv
from collections import defaultdict
from dataclasses import dataclass, replace

import numpy as np
from scipy.special import expit

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.crypto.suite import suite
from p2pfl.mpc.runtime.script import Write
from p2pfl.vertical.protocol import script
from p2pfl.vertical.rehearsal import run_scripts, sides_of
from p2pfl.vertical.rows.people import People
from p2pfl.vertical.rows.sample import sample_of
from p2pfl.vertical.terms import Choices, VerticalTerms

NUMBER = ColumnTerms(kind="number", low=-9.0, high=9.0, outside="clip", missing="zero")
NAMES = ("bank", "shop", "telco", *"vwxyz")


def terms_of(action="train", **keys):
    target = {"target": "y"} if action in ("value", "train", "transfer") else {}
    return VerticalTerms(**{"action": action, "holder": "bank", "most_ids": 10**6, **target, **keys})


def people_of(numbers, x=None, y=None):
    """People whose ids are `numbers`; `x` has a row for each."""
    ids, person = np.unique([b"person-%06d" % each for each in numbers], return_inverse=True)
    x = np.empty((0, len(person))) if x is None else np.array(x, float).T
    classes = ("0", "1") if y is not None and set(y) <= {0, 1} else ()
    columns = {f"x{place}": NUMBER for place in range(len(x))}
    return People(ids.tolist(), person, x, columns, None if y is None else np.array(y, float), classes)


def made_up(people=600, widths=(2, 3), seed=0, is_number=False, shift=0.0):
    """A bank and its partners, who know the same people. Every column tells about the target."""
    rng = np.random.default_rng(seed)
    x = rng.normal(size=(people, sum(widths))) + 0.4 * rng.normal(size=(people, 1))
    margin = x @ np.resize([0.8, -0.6, 1.0], sum(widths)) + shift
    y = 1000 + 50 * (margin + rng.normal(size=people)) if is_number else rng.random(people) < expit(margin)
    parts = dict(zip(NAMES, np.split(x, np.cumsum(widths)[:-1], 1), strict=False))
    return {name: people_of(range(people), part, y if name == "bank" else None) for name, part in parts.items()}


def consenting(members):
    """The same members, with consent to open the leaves of trees."""
    return {name: replace(people, choices=Choices(consent="trees")) for name, people in members.items()}


def recorded(steps, name, log, change=None):
    value = None
    while True:
        try:
            step = steps.send(value)
        except StopIteration as end:
            return end.value
        if isinstance(step, Write):
            step = step if change is None else replace(step, data=change(name, step.data))
            log[name, step.member].append(step.data)
        value = yield step


@dataclass
class Run:
    outcomes: dict
    sent: dict

    def __getitem__(self, name):
        return self.outcomes[name]

    def lengths(self, sender, receiver):
        return [len(each) for each in self.sent[sender, receiver]]


def play(scripts, change=None):
    log = defaultdict(list)
    return Run(run_scripts({name: recorded(each, name, log, change) for name, each in scripts.items()}), log)


def run(terms, members, suite_name="aes", change=None):
    sides = sides_of(terms, members, suite(suite_name), np.random.default_rng(1).bytes)
    return play({name: script(side, members[name]) for name, side in sides.items()}, change)


def matched(terms, members, seed=1):
    """Each member's side and sample, if all have the same people. It saves the time of matching."""
    sides = sides_of(terms, members, suite("aes"), np.random.default_rng(seed).bytes)
    return {name: (sides[name], sample_of(each, np.arange(len(each.ids)), terms)) for name, each in members.items()}


def write_csv(path, columns):
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([list(columns), *zip(*columns.values(), strict=True)])
    return path
