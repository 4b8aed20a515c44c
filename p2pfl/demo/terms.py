"""Turns the options of `p2pfl demo` into sections of its charter, as plain values. `run.py` calls it.

The charter is the file of settings that all peers sign. `run.py` completes it with the code that drafts any new
charter, which fills in the settings that are left out here.

The demo has three kinds of noise for differential privacy:

- Noise *in sums* protects each member's whole data.
- Noise *in gradients* protects single examples.
- Noise *for rows* protects the rows of a table. It is not set here: `run.py` adds it as `p2pfl propose` would.
"""

import math
from collections.abc import Callable
from typing import Any

from p2pfl.core.example_privacy import ExampleBudget
from p2pfl.core.privacy import epsilon_of, noise_for, rho_of
from p2pfl.core.terms import LARGE, MAX_EPSILON
from p2pfl.demo.settings import DemoSettings
from p2pfl.gossip.round.rules import MIN_MASKED

CLIP_NORM = 0.5
"""The largest norm of an update, if there is noise. For `digits` the median norm is 0.9 in the first rounds and 0.5 in
the last. In 60 rounds without noise, clipping at 0.5 costs eight peers 2 points of accuracy, and at 0.25 15 points."""
LIARS_CLIP_NORM = 1.0
"""The largest norm of an update, if a peer lies: it limits how far a false one can lead the model."""
EXAMPLE_CLIP = 1.0
"""The largest norm of one example's gradient, if there is noise in gradients. An unmeasured choice."""
DELTA = 1e-5
DEADLINES = {"start": 60.0, "round": 5.0}
"""In seconds. Messages take far less than `round`, even on a busy machine, so that equal seeds give equal models. In
groups, local steps have the default of `deadlines.training`."""
CHAOS_DEADLINES = {"start": 60.0, "round": 4.0, "heartbeat": 2.0, "silence": 6.0, "reconnect": 0.0}
"""In seconds, for `--chaos`, which kills and freezes peers. The deadline of a round is shorter than usual, because each
frozen peer makes its group wait that long once. It cannot be much shorter, because a group needs 3 to 6 seconds to
begin again without a dead member: with 1.5 seconds, one death cost every peer 3 to 4 rounds. Nobody
waits for a peer to reconnect, since the demo shows how the others go on."""
USUAL_PEERS = 8
"""The number of peers for which `DEADLINES` are chosen."""


def basic_terms(settings: DemoSettings) -> dict[str, Any]:
    """Return all sections that do not depend on the data."""
    deadlines = CHAOS_DEADLINES if settings.chaos else _deadlines(settings.peers)
    if settings.liar:  # No link is thin here, and a liar would use up the time that is allowed for one.
        deadlines = deadlines | {"reconnect": 0.0}
    return {
        "training": _training(settings),
        "averaging": averaging_terms(settings),
        "security": {"suite": settings.suite},
        "deadlines": deadlines,
    }


def _training(settings: DemoSettings) -> dict[str, Any]:
    """Return the charter's `[training]`, without the settings that the draft chooses to suit a table."""
    has_users_table = bool(settings.target)
    training: dict[str, Any] = {"rounds": settings.rounds}
    if not has_users_table and not settings.has_noise_for_rows:
        training |= {"local_steps": settings.local_steps, "batch_size": settings.batch_size}
    if settings.has_noise_in_sums:
        training["clip_norm"] = CLIP_NORM
    elif settings.liar:
        training["clip_norm"] = LIARS_CLIP_NORM
    # Patience ends the training after so many rounds without a lower loss. Without the key, the draft chooses one.
    if settings.patience:
        training["patience"] = settings.patience
    elif settings.patience == 0 or settings.liar or not has_users_table:
        training["patience"] = None  # train in all rounds
    return training


def averaging_terms(settings: DemoSettings) -> dict[str, Any]:
    """Return the charter's `[averaging]`."""
    return {
        "topology": settings.topology,
        "group_size": settings.group_size,
        "masks": "on" if settings.masks else "off",
        "bits": settings.bits,
        **({"random_parts": settings.parts} if settings.parts != 1 else {}),
        "topology_seed": settings.seed,
        "tolerance": settings.tolerance,
    }


def _deadlines(peers: int) -> dict[str, float]:
    """Return `DEADLINES`, longer for many peers: they share this machine's cores."""
    if peers < LARGE:
        return DEADLINES
    charter_defaults = {"heartbeat": 5.0, "silence": 20.0}  # `DEADLINES` leaves these out, but they must grow too.
    return {key: seconds * peers / USUAL_PEERS for key, seconds in (DEADLINES | charter_defaults).items()}


def privacy_terms(settings: DemoSettings, count_fewest_examples: Callable[[], int]) -> dict[str, Any]:
    """Return the charter's `[privacy]` under that key; an empty dict if there is no noise.

    `count_fewest_examples` returns the size of the smallest peer's data. Only noise in gradients needs it.
    """
    terms = _noise_in_sums(settings)
    if settings.example_noise:
        terms["examples"] = _noise_in_gradients(settings, count_fewest_examples())
    return {"privacy": terms} if terms else {}


def _noise_in_sums(settings: DemoSettings) -> dict[str, Any]:
    """Return the settings of noise in sums, sized so that one member of a group may be absent."""
    if not settings.has_noise_in_sums:
        return {}
    # The user gives the noise, epsilon, or both. One that is missing follows from the other.
    noise = settings.noise or noise_for(settings.rounds, settings.epsilon, DELTA)
    epsilon = settings.epsilon
    if not epsilon:
        spent = epsilon_of(settings.rounds * rho_of(noise), DELTA)
        epsilon = min(MAX_EPSILON, math.ceil(100 * spent) / 100)  # rounded up to two decimals
    terms = {"noise": noise, "epsilon": epsilon, "delta": DELTA}
    groups = max(1, settings.peers // min(settings.group_size, settings.peers))
    smallest_group = settings.peers // groups
    if settings.topology == "groups" and smallest_group > MIN_MASKED:
        terms["survivors"] = smallest_group - 1  # A sum of this many members must already have all the noise.
    return terms


def _noise_in_gradients(settings: DemoSettings, fewest_examples: int) -> dict[str, Any]:
    """Return the settings of noise in gradients, with an epsilon that all steps of the run fit into."""
    sampling_rate = min(1.0, settings.batch_size / fewest_examples)
    steps = settings.rounds * settings.local_steps
    parameters = 1  # Their number only affects the error from drawing noise, which is negligible for any model.
    budget = ExampleBudget(settings.example_noise, MAX_EPSILON, DELTA, sampling_rate, settings.local_steps, parameters)
    epsilon = min(MAX_EPSILON, math.ceil(100 * budget.spent(steps) + 1) / 100)  # rounded up, with 0.01 to spare
    terms = {"noise": settings.example_noise, "clip": EXAMPLE_CLIP, "epsilon": epsilon, "delta": DELTA}
    return terms | {"samples_min": fewest_examples}
