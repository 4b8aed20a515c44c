"""All schedules by name, with their options.

The first line of each builder's docstring is what the command line prints about the topology.
"""

import inspect
from collections.abc import Callable, Mapping
from functools import partial

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.options import type_name
from p2pfl.gossip.theory.graphs import GRAPHS
from p2pfl.lab.theory import random_topologies, topologies
from p2pfl.lab.theory.schedule import Schedule

SCHEDULES: Mapping[str, Callable[..., Schedule]] = {
    **{name: partial(topologies.static, name) for name in GRAPHS},
    "static-exponential": topologies.static_exponential,
    "one-peer-exponential": topologies.one_peer_exponential,
    "base": topologies.base,
    "el-oracle": random_topologies.el_oracle,
    "el-local": random_topologies.el_local,
    "random-push": random_topologies.random_push,
    "random-matching": random_topologies.random_matching,
    "groups": random_topologies.random_groups,
    "moshpit": topologies.moshpit,
    "stars": random_topologies.random_stars,
    "graph": topologies.given,
}
"""Builders of schedules by name. Static graphs have the option `weights` (see `matrix_of_graph`) and those of their
graph."""


def schedule(name: str, n: int, seed: int, /, **options: object) -> Schedule:
    """Return the named schedule for n peers.

    Args:
        name: a key of `SCHEDULES`.
        n: the number of peers, at least 2.
        seed: the seed of everything random.
        options: see `options_of`. The docstrings of the builders explain them.

    Raises:
        InvalidConfig: the schedule is unknown, or does not exist for this n or with these options.
    """
    if name not in SCHEDULES:
        raise InvalidConfig(f"averaging.topology: {name!r} is unknown; choose one of {', '.join(SCHEDULES)}")
    if n < 2:
        raise InvalidConfig(f"averaging.topology: {name} needs two peers or more, not {n}")
    verify_options(name, options)
    if name == "graph" and "graph" not in options:
        raise InvalidConfig("averaging.options: the topology `graph` needs the option graph")
    return SCHEDULES[name](n, seed, **options)


def options_of(name: str) -> Mapping[str, inspect.Parameter]:
    """Return the options of a schedule: keyword arguments of its builder and of the builder of its graph."""
    builders: list[Callable[..., object]] = [SCHEDULES[name]]
    if name in GRAPHS:
        builders.insert(0, GRAPHS[name])
    parameters = (each for builder in builders for each in inspect.signature(builder).parameters.values())
    return {each.name: each for each in parameters if each.kind == each.KEYWORD_ONLY}


def verify_options(name: str, options: Mapping[str, object]) -> None:
    """Check that a schedule has the given options, and that their values have the right types.

    Raises:
        InvalidConfig: an option is unknown or has the wrong type.
    """
    known = {option: parameter.annotation for option, parameter in options_of(name).items()}
    for option, value in options.items():
        if option not in known:
            has = ", ".join(known) or "none"
            raise InvalidConfig(f"averaging.options: {name} has no option {option!r}; it has {has}")
        kind = known[option]
        # An integer may stand for a float. A truth value may not stand for an integer, although it is one in Python.
        if isinstance(value, bool):
            has_right_type = kind is bool
        else:
            takes_floats = isinstance(1.0, kind)
            has_right_type = isinstance(value, kind) or (takes_floats and isinstance(value, int))
        if not has_right_type:
            raise InvalidConfig(f"averaging.options.{option}: {value!r} is not of type {type_name(kind)}")


def describe(name: str) -> str:
    """Return a line that describes the named schedule."""
    entry = GRAPHS[name] if name in GRAPHS else SCHEDULES[name]
    return (entry.__doc__ or "").partition("\n")[0]
