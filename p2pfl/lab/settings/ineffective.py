"""Warns of settings that change nothing, such as `data.alpha` beside the partition `iid`.

A key is *ineffective* if it differs from its default, and no run has what `NEEDS` lists for it. So the control run of a
sweep may ignore a key that the other runs use. It is no error: stored scenarios with such keys must still run.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from p2pfl.gossip.theory.graphs import GRAPHS, is_random
from p2pfl.lab.attacks import ATTACKS
from p2pfl.lab.settings.dotted import get
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.theory.compress import COMPRESSORS
from p2pfl.lab.theory.robust import RULES
from p2pfl.learning.loading.class_files import is_own

logger = logging.getLogger(__name__)

NOT_RANDOM = ("base", "graph", "matrix", "one-peer-exponential", "static-exponential")
"""The topologies outside `GRAPHS` that no seed changes."""


class Need(NamedTuple):
    """What a key needs to have an effect: in words, and as a test, which holds if in doubt."""

    words: str
    holds: Callable[[Scenario], object]


def _chosen(key: str, *names: str) -> Need:
    """Return the need that a key has one of these values."""
    return Need(f"{key} = {' or '.join(names)}", lambda scenario: get(scenario.settings(), key) in names)


def _option(key: str, option: str, kinds: Mapping[str, type]) -> Need:
    """Return the need that a key names one of those built-in `kinds` that have an option."""
    return _chosen(key, *(name for name, kind in kinds.items() if option in getattr(kind, "__dataclass_fields__", ())))


def _set(key: str) -> Need:
    return Need(key, lambda scenario: get(scenario.settings(), key))


def _sends_differences(scenario: Scenario) -> bool:
    return scenario.training.traits.compresses or not scenario.compression.linear


def _has_strength(scenario: Scenario) -> bool:
    attack = scenario.attackers.attack
    return is_own(attack) or (attack in ATTACKS and ATTACKS[attack].lies)


def _cuts_steps(scenario: Scenario) -> bool:
    training = scenario.training
    if training.epochs or scenario.runs_protocol:
        return True
    return training.window < training.local_steps * max(scenario.usual_step_seconds) * scenario.cost.slowness


def _sizes_groups(scenario: Scenario) -> bool:
    terms = scenario.averaging
    return terms.masks == "on" or (not terms.is_graph and "size" not in terms.options)


def _has_group_protocol(scenario: Scenario) -> bool:
    return scenario.runs_protocol or scenario.averaging.has_group_protocol


def _counts_colluders(scenario: Scenario) -> bool:
    return _has_group_protocol(scenario) or bool(scenario.training.clip_norm)


def _divides_by_owners(scenario: Scenario) -> bool:
    terms = scenario.data
    return terms.task != "tabular" or terms.partition == "owners" or is_own(terms.partition)


def _draws_topology(scenario: Scenario) -> bool:
    name = scenario.averaging.topology
    return is_random(name) if name in GRAPHS else name not in NOT_RANDOM


def _left_open(*columns: str) -> Need:
    """Return the need that some peer takes a value from `[cost]`, and not from a table of sites."""
    return Need(
        f"a site without its own {' or '.join(columns)}",
        lambda run: not run.sites or any(getattr(site, key) is None for site in run.sites.rows for key in columns),
    )


_ATTACK = Need("attackers.attack", lambda scenario: scenario.attackers.attack != "none")
_DIFFERENCES = Need("a compression.name other than none and rand-k", _sends_differences)
_MASKS = _chosen("averaging.masks", "on")
_NOISE = _set("privacy.epsilon")
_PROTOCOL = Need("the protocol of real peers, on the engine simnet", lambda scenario: scenario.runs_protocol)
_SPLIT = Need("faults.parts of 2 or more", lambda scenario: scenario.faults.parts > 1)
_STARS = Need("masks on a fixed graph", lambda scenario: scenario.averaging.has_stars)
_WEIGHTS = _chosen("averaging.weights", "samples")
_NOTHING = Need("a real training", lambda _: False)

NEEDS: Mapping[str, tuple[Need, ...]] = {
    "data.alpha": (_chosen("data.partition", "dirichlet", "quantity"),),
    "data.classes": (_chosen("data.partition", "classes"),),
    "data.examples": (_chosen("data.partition", "replacement"),),
    "data.settings.owners": (Need("data.partition = owners", _divides_by_owners),),
    "training.local_steps": (Need("training.epochs = 0", lambda scenario: not scenario.training.epochs),),
    "training.window": (Need("local steps that take longer than it", _cuts_steps),),
    "averaging.group_size": (Need("the topology groups, without options.size", _sizes_groups),),
    "averaging.colluders": (Need("groups, stars, training.clip_norm or the engine simnet", _counts_colluders),),
    "averaging.topology_seed": (Need("a random topology", _draws_topology),),
    "averaging.global_every": (
        Need("at least so many rounds", lambda scenario: scenario.averaging.global_every <= scenario.training.rounds),
    ),
    "averaging.clip": (_MASKS,),
    "averaging.alpha_min": (_WEIGHTS,),
    "averaging.weight_classes": (_WEIGHTS,),
    "averaging.audit": (Need("groups, stars or the engine simnet", _has_group_protocol),),
    "averaging.stars": (
        Need("masks on a graph with gaps between its stars", lambda run: run.averaging.can_fill_stars),
    ),
    "averaging.last_sum": (
        _STARS,
        Need("deadlines.training", lambda run: run.has_last_sum or not run.averaging.last_sum),
    ),
    "averaging.join": (
        _STARS,
        Need("averaging.last_sum and deadlines.reconnect", lambda run: run.has_join or not run.averaging.join),
    ),
    "averaging.tolerance": (_STARS, _PROTOCOL),
    "averaging.settle_rounds": (_STARS,),
    "security.suite": (_NOTHING,),
    "security.channel": (_NOTHING,),
    "privacy.delta": (_NOISE,),
    "privacy.survivors": (Need("privacy.epsilon", lambda run: run.training.clip_norm and run.averaging.masks == "on"),),
    "compression.ratio": (_option("compression.name", "ratio", COMPRESSORS),),
    "compression.bits": (_option("compression.name", "bits", COMPRESSORS),),
    "compression.rank": (_option("compression.name", "rank", COMPRESSORS),),
    "compression.error_feedback": (_DIFFERENCES,),
    "compression.gamma": (_DIFFERENCES, _set("compression.error_feedback")),
    "attackers.count": (_ATTACK,),
    "attackers.fraction": (_ATTACK,),
    "attackers.strength": (Need("an attackers.attack that sends false models", _has_strength),),
    "defense.share": (
        _option("defense.rule", "share", RULES),
        Need("defense.radius = 0", lambda run: not (run.defense.radius and hasattr(RULES[run.defense.rule], "radius"))),
    ),
    "defense.radius": (_option("defense.rule", "radius", RULES),),
    "faults.rejoin": (_set("faults.leave"),),
    "faults.parts": (
        Need(
            "a faults.split before faults.heal and the last round",
            lambda run: run.faults.split < min(run.faults.heal, run.training.rounds),
        ),
    ),
    "faults.split": (_SPLIT,),
    "faults.heal": (_SPLIT,),
    "faults.every": (_set("faults.unsteady"),),
    "faults.outage": (_set("faults.unsteady"),),
    "stopping.metric": (Need("stopping.patience or target", lambda run: run.stopping.can_stop or run.stopping.mode),),
    "stopping.improvement": (_set("stopping.patience"),),
    "cost.step_seconds": (_left_open("step_seconds"),),
    "cost.latency": (_left_open("latency"),),
    "cost.bandwidth": (_left_open("upload", "download"),),
    "cost.slow": (Need("a cost.slowness above 1", lambda scenario: scenario.cost.slowness > 1),),
    "cost.slowness": (_set("cost.slow"),),
}
"""By key, all that it needs. Other keys always have an effect, or are refused where they have none."""


def ineffective(runs: Sequence[Scenario]) -> dict[str, str]:
    """Return the keys that are set but change none of these runs, each with what it needs."""
    defaults = Scenario().settings()
    settings = [run.settings() for run in runs]
    lacking = {}
    for key, needs in NEEDS.items():
        setting_it = [run for run, own in zip(runs, settings, strict=True) if get(own, key) != get(defaults, key)]
        if setting_it and all(_unmet(needs, run) for run in setting_it):
            lacking[key] = _unmet(needs, setting_it[0])
    return lacking


def _unmet(needs: Sequence[Need], scenario: Scenario) -> str:
    """Return the words of the first need that a scenario does not meet; an empty string if it meets all."""
    return next((need.words for need in needs if not need.holds(scenario)), "")


def warn_of_ineffective(runs: Sequence[Scenario]) -> None:
    """Log a warning for each key that is set but changes none of these runs: one run, or all of a sweep."""
    for key, words in ineffective(runs).items():
        logger.warning("%s has no effect: it needs %s; leave it out, or provide that", key, words)
