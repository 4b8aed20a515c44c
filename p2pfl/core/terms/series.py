"""A script's parameters, and a job's place in a series. No value is text, so none can be a path or a command."""

import itertools
import math
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Annotated

from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings

MAX_SERIES = 20
MAX_PARAMETERS = 20
"""The most jobs of a series, and parameters of a job: what a person reads before one answer. Both are guesses."""
NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]{0,39}")

Value = bool | int | float
Parameters = dict[str, Value]


class SeriesTerms(Settings):
    """A job's place among jobs that differ only in their parameters. `p2pfl propose` writes it.

    Attributes:
        number: the job's place, from 1.
        size: how many jobs the series has.
    """

    number: Annotated[int, Field(ge=1, le=MAX_SERIES)]
    size: Annotated[int, Field(ge=2, le=MAX_SERIES)]


def checked_parameters(given: object) -> Parameters:
    """Return one job's parameters, or raise `ValueError`."""
    if not isinstance(given, Mapping) or len(given) > MAX_PARAMETERS:
        raise ValueError(f"give a table of at most {MAX_PARAMETERS} names")
    for name, value in given.items():
        if not isinstance(name, str) or not NAME.fullmatch(name):
            raise ValueError(f"{name!r:.50} is no name; use up to 40 letters, digits and _.-, and begin with a letter")
        if not is_value(value):
            raise ValueError(f"{name} is {value!r:.50}; give a 64-bit integer, a finite number, true or false")
    return dict(given)


def is_value(value: object) -> bool:
    if isinstance(value, float):
        return math.isfinite(value)
    return isinstance(value, int) and abs(value) < 2**63


def combinations(grid: object) -> list[Parameters]:
    """Return each job's parameters, given a value or a list of values by name.

    Raises:
        InvalidConfig: a name or a value is not allowed, or there would be too many jobs.
    """
    if not isinstance(grid, Mapping):
        raise InvalidConfig("parameters: give a value or a list of values for each name")
    axes = {name: each if isinstance(each, list | tuple) else [each] for name, each in grid.items()}
    count = math.prod(map(len, axes.values()))
    if not 1 <= count <= MAX_SERIES:
        raise InvalidConfig(f"parameters: these values make {count} jobs; give values for 1 to {MAX_SERIES}")
    try:
        jobs = [checked_parameters(dict(zip(axes, each, strict=True))) for each in itertools.product(*axes.values())]
    except ValueError as error:
        raise InvalidConfig(f"parameters: {error}") from error
    if repeating := [name for name, values in axes.items() if len(set(values)) < len(values)]:
        raise InvalidConfig(f"parameters: {repeating[0]} has a value twice; give each once")
    return jobs


def grid_from(options: Iterable[str]) -> dict[str, list[Value | str]]:
    """Return the values in texts such as `lr=0.01,0.1`, for `combinations`, or raise `InvalidConfig`."""
    grid = {}
    for option in options:
        name, equals, values = option.partition("=")
        if not equals:
            raise InvalidConfig(f"parameters: {option!r:.50} has no value; write NAME=VALUE, as in lr=0.01,0.1")
        if name in grid:
            raise InvalidConfig(f"parameters: {name!r:.50} is given twice; write its values once, with commas")
        grid[name] = [value_from(each) for each in values.split(",")]
    return grid


def value_from(text: str) -> Value | str:
    """Return the number or truth value that a text spells, or else the text."""
    with suppress(ValueError):
        return int(text)
    with suppress(ValueError):
        return float(text)
    return {"true": True, "false": False}.get(text.strip().lower(), text)


def value_text(value: Value) -> str:
    return str(value).lower()


def parameters_text(parameters: Mapping[str, Value]) -> str:
    return " ".join(f"{name}={value_text(value)}" for name, value in parameters.items())
