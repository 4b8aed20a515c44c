"""The commands, options and Python names that the docs of the last release teach still exist."""

import importlib
import inspect
import json
from operator import attrgetter

import pytest
import typer

from p2pfl.cli import app
from tests.docs.python_reference import NOT_IMPORTED, ONLY_RETURNED, STABLE
from tests.released.folders import LAST_RELEASE


@pytest.mark.parametrize("imports_libraries", [False, True])
def test_the_stable_names_are_still_listed_and_have_their_parameters(imports_libraries):
    for entry, parameters in json.loads((LAST_RELEASE / "python.json").read_text()).items():
        module, name = entry.split(":")
        assert name in STABLE[module]
        if (name in NOT_IMPORTED) == imports_libraries:
            verify_name(module, name, parameters)


def verify_name(module, name, parameters):
    named = attrgetter(name)(importlib.import_module(module))
    if parameters and name not in ONLY_RETURNED:
        today = inspect.signature(named).parameters
        takes_any = any(each.kind == each.VAR_KEYWORD for each in today.values())
        assert takes_any or set(parameters) <= today.keys(), f"{module}:{name}"


def test_all_commands_and_options_are_still_offered():
    root = typer.main.get_command(app)
    for name, options in json.loads((LAST_RELEASE / "commands.json").read_text()).items():
        command = root
        for word in name.split():
            command = command.commands[word]
        offered = {option for each in command.params for option in (*each.opts, *each.secondary_opts)}
        assert set(options) <= offered, name
