"""How often an observer guesses whether a person with 12 rows is in a default training; a part of `leaks.py`.

A consortium agrees on the default terms, once without and once with `person` in its data sets. One member's own reader
and trainer then make all rounds, many times, on a table with only that person and on an empty one. The observer is as
strong as epsilon assumes: it knows the rows, sees each update without masks, and keeps the model where it began. It
undoes the optimizer's momentum, and guesses from the updates' part along the person's gradient.

With (epsilon, delta)-DP, a guess is right at most (e^epsilon + delta) / (1 + e^epsilon) of the time. The noise's own
limit is lower: Phi(mu / 2), where mu = rate * sqrt(steps) / noise is the signal of one clipped gradient in each step.
"""

import argparse
import math
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch
from numpy.typing import NDArray
from scipy.stats import norm

from p2pfl.core.charter import Charter
from p2pfl.learning.dp_sgd.table_gradients import TableGradients
from p2pfl.learning.tasks.tabular_2 import LEARNING_RATE, MOMENTUM
from p2pfl.learning.vector import assign, flatten
from p2pfl.node.disk.home import Home
from p2pfl.node.jobs.training.job import home_of
from p2pfl.node.jobs.training.member_data import trainer_of
from p2pfl.node.jobs.training.setup import Peer

Array = NDArray[np.float64]
ROWS = 12
TRAININGS_PER_SEED = 100
"""With the person, and as many without."""
COUNT = 400
"""The noisy count of every training. It gives the highest rate, and one divisor. Its own share of epsilon is 0.01."""


def loans() -> pd.DataFrame:
    """Make up 100 customers with five loans each."""
    random = np.random.default_rng(0)
    columns = {"age": random.integers(20, 70, 500), "debt": random.random(500).round(2)}
    customers = [f"c{number % 100}" for number in range(500)]
    return pd.DataFrame({"customer": customers, **columns, "default": random.choice(["no", "yes"], 500)})


def rows_of(customer: str, outcome: str) -> pd.DataFrame:
    """Return the rows of one unusual person."""
    return pd.DataFrame({"customer": customer, "age": 69, "debt": 0.98 - np.arange(ROWS) / 1000, "default": outcome})


def peer_with(home: Home, rows: pd.DataFrame) -> Peer:
    """Return a member's peer after its table was replaced."""
    rows.to_csv(home.data["path"], index=False)
    return Peer.prepare(home)


def gradient_of(peer: Peer) -> Array:
    """Return the mean clipped gradient of a peer's rows at its initial model, in clips and in the order of a vector."""
    model, rows = peer.federation.task.task.model(), peer.data.train
    assign(model, flatten(peer.trainer.model))
    mean = TableGradients(model, rows, 1.0).sum(torch.arange(len(rows))) / 2**36 / max(1, len(rows))
    torch.nn.utils.vector_to_parameters(torch.from_numpy(mean).float(), model.parameters())
    return flatten(model).astype(np.float64)


def round_weights(charter: Charter) -> Array:
    """Return the best linear test for a constant gradient, as a weight for each round's update, [rounds]."""
    steps = np.arange(charter.rounds * charter.training.local_steps)
    by_step = -LEARNING_RATE * np.tril(MOMENTUM ** np.maximum(steps[:, None] - steps[None], 0))
    by_round = by_step.reshape(charter.rounds, -1, len(steps)).sum(1)
    return np.linalg.solve(by_round @ by_round.T, by_round.sum(1))


def scores(peer: Peer, direction: Array, trials: int) -> Array:
    """Return the observer's score for each of so many trainings, [trials]."""
    charter, task = peer.federation.charter, peer.federation.task.task
    start, weights = peer.initial.take(), round_weights(charter)
    results = []
    for _ in range(trials):
        trainer = trainer_of(peer.home, charter, task, peer.data, count=COUNT)
        moves = [trainer.train(start.copy(), round).vector - start for round in range(charter.rounds)]
        results.append(weights @ np.array(moves) @ direction)
    return np.array(results)


def share_right(home: Home, trials: int) -> float:
    """Return how often the observer guesses right whether the person is in the table of the member at `home`."""
    # The id decides whether a person is held out, and the outcome how long its gradient is.
    candidates = [rows_of(f"x{number}", outcome) for number in range(3) for outcome in ("no", "yes")]
    person = max(candidates, key=lambda rows: np.linalg.norm(gradient_of(peer_with(home, rows))))
    direction = gradient_of(peer_with(home, person))
    inside = scores(peer_with(home, person), direction, trials)
    outside = scores(peer_with(home, person[:0]), direction, trials)
    threshold = (inside.mean() + outside.mean()) / 2
    return float((inside > threshold).mean() + (outside <= threshold).mean()) / 2


def trainings(
    founded: Callable[..., list[Any]], agreed: Callable[..., str], given: argparse.Namespace
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Print how often the guess is right with each unit; return the figures and the targets."""
    trials = TRAININGS_PER_SEED * given.seeds
    shorter = {} if given.rounds is None else {"training": {"rounds": given.rounds}}
    figures = {}
    for unit, keys in {"row": {}, "person": {"person": "customer"}}.items():
        with tempfile.TemporaryDirectory() as folder:
            members = founded(Path(folder), [loans()] * 3, **keys)
            proposal = {"target": "default", "columns": ["age", "debt"], "seed": 0, **shorter}
            job = members[1].job(agreed(members, proposal)).in_force()
            figures[unit] = round(share_right(home_of(job), trials), 4)
        print(f"DP-SGD for each {unit}: a person with {ROWS} rows is guessed in {figures[unit]:.1%} of {2 * trials}")
    terms, steps = job.charter.privacy.examples, job.charter.rounds * job.charter.training.local_steps
    by_epsilon = round((math.exp(terms.epsilon) + terms.delta) / (1 + math.exp(terms.epsilon)), 4)
    figures["theory"] = round(float(norm.cdf(terms.rate * math.sqrt(steps) / terms.noise / 2)), 4)
    by_noise = round(figures["theory"] + 3 * math.sqrt(0.25 / (2 * trials)), 4)  # three standard errors
    print(f"epsilon {terms.epsilon:g} allows {by_epsilon:.1%}, and this noise {figures['theory']:.1%}")
    person, row = figures["person"], figures["row"]
    return figures, {
        "guesses within epsilon": {"value": person, "target": by_epsilon, "met": person <= by_epsilon},
        "guesses within the noise's limit": {"value": person, "target": by_noise, "met": person <= by_noise},
        # Else the observer no longer works, and its failure would mean nothing.
        "guesses without person": {"value": row, "target": by_noise, "met": row > by_noise},
    }
