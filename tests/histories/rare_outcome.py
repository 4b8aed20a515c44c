"""A member's script for an outcome that 4 in 100 have. Its accuracy stays the same when its ranking collapses."""

import sys

import numpy as np

import p2pfl

COLUMNS = 10
HELD_OUT = 2000


def drawn(rows, seed):
    """Return inputs, whose last column is the intercept, and outcomes."""
    random = np.random.default_rng(seed)
    inputs = random.normal(size=(rows, COLUMNS))
    outcomes = random.logistic(size=rows) < inputs @ np.linspace(-1, 1, COLUMNS) - 4.8
    return np.c_[inputs, np.ones(rows)], outcomes


def evaluate(weights, inputs, outcomes):
    scores = inputs @ weights
    return {
        "accuracy": np.mean((scores > 0) == outcomes),
        "auc": np.mean(scores[outcomes][:, None] > scores[~outcomes]),
        "lift": outcomes[scores >= np.quantile(scores, 0.9)].mean() / outcomes.mean(),
        "examples": len(outcomes),
    }


def main(site):
    with np.load(f"{site}.npz") as rows:
        held_out = rows["inputs"][:HELD_OUT], rows["outcomes"][:HELD_OUT]
        inputs, outcomes = rows["inputs"][HELD_OUT:], rows["outcomes"][HELD_OUT:]
    model = {"weights": np.zeros(COLUMNS + 1, np.float32)}
    for _ in p2pfl.join(model=model, evaluate=lambda model: evaluate(model["weights"], *held_out), total_steps=8):
        for batch in np.array_split(np.arange(len(outcomes)), len(outcomes) // 200):
            errors = 1 / (1 + np.exp(-inputs[batch] @ model["weights"])) - outcomes[batch]
            model["weights"] -= errors @ inputs[batch] / len(batch)


if __name__ == "__main__":
    main(sys.argv[1])
