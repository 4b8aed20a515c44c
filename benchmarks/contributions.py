"""Members' shares against Shapley values from retraining all sets of members.

    python benchmarks/contributions.py [--splits 6] [--members 4 8] [--clean]

Members differ in size by a factor of 8, and in their shares of the classes. A quarter have 30 to 60 % random labels,
and one is a free rider that trains on nothing; `--clean` has neither. The sums, made-up rows, values and shares are the
product's. The network is one in numpy, so that all 2^n sets train at once: 16 hidden units, 60 rounds of 2 steps.
"""

import argparse
import json
from math import comb

import numpy as np
import pandas as pd
from sklearn.datasets import load_digits

from p2pfl.core.contribution_terms import settle
from p2pfl.learning.credit import SEGMENTS, draw_credits
from p2pfl.studies.contributions import above_chance, made_up_rows, pooled_products
from p2pfl.studies.rehearsal import rehearsal_members, run_together

ROUNDS, STEPS, BATCH, HIDDEN, TARGET = 60, 2, 32, 16, 0.12


class Federation:
    def __init__(self, x, y, members, seed, is_clean):
        random = np.random.default_rng(seed)
        self.members, self.classes, self.inputs = members, int(y.max()) + 1, x.shape[1]
        test, rest = np.split(random.permutation(len(y)), [len(y) // 4])
        sizes = random.permutation(np.geomspace(1, 8, members)) * random.gamma(3.0, size=(self.classes, members))
        owners = np.array([random.choice(members, p=sizes[label] / sizes[label].sum()) for label in y[rest]])
        self.rider, *noisy = [None] if is_clean else random.permutation(members)[: 1 + members // 4]
        self.test, self.train, self.held = (x[test], y[test]), [], []
        for member in range(members):
            rows = rest[owners == member]
            is_wrong = random.random(len(rows)) < (random.uniform(0.3, 0.6) if member in noisy else 0)
            labels, cut = np.where(is_wrong, random.integers(self.classes, size=len(rows)), y[rows]), len(rows) // 5
            self.train.append((x[rows[cut:]], labels[cut:]))
            self.held.append((x[rows[:cut]], labels[:cut]))
        size = (self.inputs + self.classes) * HIDDEN + self.classes
        self.initial = random.normal(0, 0.15, (1, size)).astype(np.float32)

    def forward(self, models, x):
        first, second, bias = np.split(models, [self.inputs * HIDDEN, models.shape[1] - self.classes], axis=1)
        second = second.reshape(-1, HIDDEN, self.classes)
        hidden = np.maximum(x @ first.reshape(-1, self.inputs, HIDDEN), 0)
        return hidden @ second + bias[:, None], hidden, second

    def update(self, models, member, random):
        (x, y), moved = self.train[member], models.copy()
        for rows in random.integers(len(y), size=(STEPS * (member != self.rider), BATCH)):
            scores, hidden, second = self.forward(moved, x[rows])
            error = np.exp(scores - scores.max(-1, keepdims=True))
            error /= error.sum(-1, keepdims=True)
            error[:, np.arange(BATCH), y[rows]] -= 1
            back = error @ second.swapaxes(1, 2) * (hidden > 0)
            parts = x[rows].T @ back, hidden.swapaxes(1, 2) @ error, error.sum(1)
            rate = np.float32((0.5 if self.classes > 2 else 0.1) / BATCH)
            moved -= rate * np.concatenate([part.reshape(len(moved), -1) for part in parts], axis=1)
        return moved - models

    def worth(self, sets, seed, x, y):
        """Train a model for each row of `sets`, which says who takes part; return how far each is above chance."""
        models, random = np.repeat(self.initial, len(sets), axis=0), np.random.default_rng(seed)
        for _ in range(ROUNDS):
            total = np.zeros_like(models)
            for member in range(self.members):
                total[sets[:, member]] += self.update(models[sets[:, member]], member, random)
            models += total / sets.sum(1, keepdims=True).clip(1).astype(np.float32)
        return np.array([above_chance(self.forward(model[None], x)[0][0], y) for model in models]) * sets.any(1)

    def shapley(self):
        n = self.members
        sets = (np.arange(2**n)[:, None] >> np.arange(n) & 1).astype(bool)
        worth, weights = self.worth(sets, 0, *self.test), np.array([1 / (n * comb(n - 1, k)) for k in range(n)])
        without = [np.flatnonzero(~sets[:, member]) for member in range(n)]
        return [weights[sets[s].sum(1)] @ (worth[s + 2**member] - worth[s]) for member, s in enumerate(without)]

    def estimated(self):
        members = rehearsal_members([f"member-{each}" for each in range(self.members)], min_rows=5)
        sums = [pooled_products(member, *held, self.classes) for member, held in zip(members, self.held, strict=True)]
        return self.worth(np.eye(self.members, dtype=bool), 1, *made_up_rows(run_together(sums)[0], self.classes))


def shares(values):
    values = {str(at): float(value) for at, value in enumerate(values)}
    accounts = settle(values, dict.fromkeys(values, ROUNDS), dict.fromkeys(values, 1.0), 0.0)
    return np.array([each.share for each in accounts.values()])


def tables():
    x, y = load_digits(return_X_y=True)
    yield "digits", (x / 16).astype(np.float32), y
    random = np.random.RandomState(0)
    table = draw_credits(random.randint(SEGMENTS, size=4500).astype(np.int64), random)
    y, table = pd.factorize(table.pop("default"))[0], pd.get_dummies(table).astype(float)
    yield "credits", ((table - table.mean()) / table.std()).fillna(0).clip(-4, 4).to_numpy(np.float32), y


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--splits", type=int, default=6)
    parser.add_argument("--members", type=int, nargs="+", default=[4, 8], choices=range(3, 11))
    parser.add_argument("--clean", action="store_true")
    given, figures = parser.parse_args(), {}
    for name, x, y in tables():
        for members in given.members:
            wrong = []
            for seed in range(given.splits):
                case = Federation(x, y, members, seed, given.clean)
                truth, estimates = (
                    shares(case.shapley()),
                    (case.estimated(), [1] * members, [len(y) for _, y in case.train]),
                )
                wrong.append([abs(truth - shares(each)).sum() / 2 for each in estimates])
            found = dict(zip(("estimate", "equal", "rows"), np.mean(wrong, 0).round(4).tolist(), strict=True))
            figures[f"{name}, {members} members"] = found | {"worst estimate": round(float(max(wrong)[0]), 4)}
            print(
                f"{name}, {members} members, paid wrongly:",
                ", ".join(f"{key} {each:.1%}" for key, each in found.items()),
            )
    mean = round(float(np.mean([each["estimate"] for each in figures.values()])), 4)
    targets = {"paid to the wrong members": {"value": mean, "target": TARGET, "met": mean <= TARGET}}
    print(json.dumps({"benchmark": "contributions", "figures": figures, "targets": targets}))


if __name__ == "__main__":
    main()
