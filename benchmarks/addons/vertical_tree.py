"""Grows joint trees, and measures what a tree costs. `vertical.py` runs this.

Two members have the same people and 30 made-up columns each, and do not match them. The figures are of both together,
and include what they do once. The trees that the label holder grows alone are left out.
"""

import time
from collections.abc import Generator
from typing import Any

import numpy as np
from scipy.special import expit
from threadpoolctl import threadpool_limits

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.crypto.suite import suite
from p2pfl.mpc.runtime.script import Write
from p2pfl.vertical import trees
from p2pfl.vertical.joint_trees import members as joint_trees
from p2pfl.vertical.rehearsal import run_scripts, sides_of
from p2pfl.vertical.rows.people import People
from p2pfl.vertical.rows.sample import sample_of
from p2pfl.vertical.terms import MAX_IDS, VerticalTerms

TREES, COLUMNS = 30, 30
Script = Generator[Any, Any, Any]


def made_up(rows: int, columns: int) -> dict[str, People]:
    """Return a bank and a shop with so many columns each. Every third column tells about the bank's two classes."""
    rng = np.random.default_rng(0)
    ids = [b"%011d" % each for each in range(rows)]
    x = rng.normal(size=(2, columns, rows))
    y = 1.0 * (rng.random(rows) < expit(x[:, ::3].sum((0, 1)) / 2))
    terms = {f"x{each}": ColumnTerms(kind="number", low=-9.0, high=9.0) for each in range(columns)}
    return {
        "bank": People(ids, np.arange(rows), x[0], terms, y, ("0", "1")),
        "shop": People(ids, np.arange(rows), x[1], terms),
    }


def scripts_of(members: dict[str, People]) -> dict[str, Script]:
    """Return both members' scripts for the joint trees."""
    terms = VerticalTerms(action="train", holder="bank", most_ids=MAX_IDS, target="y", model="trees", trees=TREES)
    sides = sides_of(terms, members, suite("aes"))
    bank, shop = (sample_of(each, np.arange(len(each.ids)), terms) for each in members.values())
    names = list(members["bank"].columns)
    no_trees = trees.constant_model(bank, names)  # All people are common, so the joint trees start from this anyway.
    return {
        "bank": joint_trees.lead(sides["bank"], bank, names, no_trees, bank.training_ids),
        "shop": joint_trees.follow(sides["shop"], shop, consents=False),
    }


def with_lengths_noted(script: Script, lengths: list[int]) -> Script:
    """Run a script, and append the length of all that it writes to `lengths`."""
    result = None
    while True:
        try:
            step = script.send(result)
        except StopIteration as end:
            return end.value
        if isinstance(step, Write):
            lengths.append(len(step.data))
        result = yield step


def tree_costs(people: int) -> dict[str, float]:
    """Return a tree's processor seconds on one thread, its megabytes and its messages."""
    scripts = scripts_of(made_up(people, COLUMNS))
    lengths: list[int] = []
    start = time.process_time()
    with threadpool_limits(1):
        run_scripts({name: with_lengths_noted(script, lengths) for name, script in scripts.items()})
    totals = {"seconds": time.process_time() - start, "mb": sum(lengths) / 1e6, "messages": len(lengths)}
    return {f"tree_{name}": total / TREES for name, total in totals.items()}
