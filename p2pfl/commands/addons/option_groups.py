"""Lets several commands share a run of options. Typer itself takes only one parameter for each option.

A *group* is a `TypedDict` whose keys are options, each with its annotation for typer.
"""

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any, get_type_hints, is_typeddict

Command = Callable[..., None]


def with_option_groups(command: Command) -> Command:
    """Return a command that has a group's options in the place of each parameter whose type is that group.

    `command` gets their values as that `TypedDict`. A flag that is not given is False, and any other option None.
    """
    parameters = []
    groups = {}
    for parameter in inspect.signature(command).parameters.values():
        if is_typeddict(parameter.annotation):
            groups[parameter.name] = _options_of(parameter.annotation)
            parameters += groups[parameter.name]
        else:
            parameters.append(parameter)

    @wraps(command)
    def with_single_options(*arguments: Any, **given: Any) -> None:
        for name, options in groups.items():
            given[name] = {each.name: given.pop(each.name, each.default) for each in options}
        command(*arguments, **given)

    with_single_options.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]  # typer reads it
    with_single_options.__annotations__ = {each.name: each.annotation for each in parameters}
    return with_single_options


def _options_of(group: type) -> list[inspect.Parameter]:
    plain_types = get_type_hints(group)
    options = []
    for name, annotation in group.__annotations__.items():
        default = False if plain_types[name] is bool else None
        options.append(inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation))
    return options
