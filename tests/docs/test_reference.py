"""The generated pages of docs/reference are up to date, and explain every setting."""

import ast
import importlib
import inspect
import re
from functools import reduce
from operator import attrgetter

import pytest
import typer.main

from p2pfl.cli import app
from p2pfl.studies.catalog import STUDIES
from tests.docs.python_reference import NOT_IMPORTED, STABLE, definition, entry
from tests.docs.reference import FOLDER, PAGES, SHARED_BY, line, page, settings


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_up_to_date(name):
    assert (FOLDER / name).read_text("utf-8") == page(name), "run: python -m tests.docs.reference"


@pytest.mark.parametrize("group", SHARED_BY)
def test_a_reader_finds_exactly_the_options_of_each_command_though_shared_ones_are_printed_once(group):
    def options_in(text):
        return set(re.findall(r"`(--[a-z0-9-]+)", text))

    def options_of_table(text):
        return options_in("".join(re.findall(r"^\| `.*?`", text, re.MULTILINE)))

    shared, *sections = re.split(r"\n#+ p2pfl ", page("commands.md").partition(f"\n### p2pfl {group}\n")[2])
    assert "--note" in options_of_table(shared)
    for name, command in typer.main.get_command(app).commands[group].commands.items():
        [section] = [each for each in sections if each.startswith(f"{group} {name}\n")]
        before, link, named = section.partition("[shared options]")
        taken = options_in(named)
        if link and not before.endswith("Of the "):
            taken = options_of_table(shared) - taken
        options = {each.opts[0] for each in command.params if each.param_type_name == "option" and not each.hidden}
        assert taken | options_of_table(before) == options, name
        assert "--note" not in options_of_table(before)


def test_a_reader_finds_the_meaning_of_each_option_though_common_ones_are_printed_once():
    _, common, *sections = re.split(r"\n#+ (?=p2pfl |Common options)", page("commands.md"))
    root = typer.main.get_command(app)
    for section in sections:
        words = section.partition("\n")[0].split()[1:]
        command = reduce(lambda group, word: group.commands[word], words, root)
        if words[0] in SHARED_BY or hasattr(command, "commands"):
            continue
        own, _, named = section.partition("[Common options]")
        for each in (each for each in command.params if not each.hidden):
            is_named = each.param_type_name == "argument" or f"`{each.opts[0]}`" in named
            assert line(each.help) in (own + common if is_named else own), (words, each.name)


def test_the_commands_explain_each_field_of_a_study():
    commands = page("commands.md")
    fields = [field for study in STUDIES.values() for field in study.model_fields.values() if field.description]
    assert [field.description for field in fields if line(field.description) not in commands] == []


def test_every_setting_has_a_meaning():
    assert [row for row in settings() if re.fullmatch(r"\| `.*\|  \|", row)] == [], "add it under Attributes:"


@pytest.mark.parametrize("name", ["p2pfl", "p2pfl.studies", "p2pfl.lab"])
def test_what_a_package_exports_is_listed_as_stable(name):
    module = importlib.import_module(name)
    exported = {each: getattr(module, each) for each in module.__all__}
    callables = {each for each, value in exported.items() if inspect.isclass(value) or inspect.isfunction(value)}
    assert callables <= set(STABLE[name]), "add it to stable_names.toml, or remove it from __all__"


@pytest.mark.parametrize("module", STABLE)
def test_each_stable_name_has_a_docstring(module):
    for name in STABLE[module]:
        if name in NOT_IMPORTED:
            source = definition(NOT_IMPORTED[name], name)
        else:
            value = attrgetter(name)(importlib.import_module(module))
            value = value.fget if isinstance(value, property) else value
            source = definition(value.__module__, value.__qualname__)
        assert ast.get_docstring(source), name  # Not `__doc__`, which a dataclass makes up.


@pytest.mark.parametrize("module", STABLE)
def test_the_python_reference_has_every_word_of_each_docstring(module):
    for name in set(STABLE[module]) - set(NOT_IMPORTED):
        docstring = attrgetter(name)(importlib.import_module(module)).__doc__
        words = set(re.findall(r"\w+", docstring)) - {"Args", "Attributes"}
        assert words <= set(re.findall(r"\w+", "\n".join(entry(module, name)))), name


def test_the_python_reference_has_the_types_of_parameters_results_and_fields():
    assert "def job(self, prefix: str, patience: float = 0.0) -> JobHandle" in entry("p2pfl", "Consortium.job")[0]
    assert "Consortium.name: str" in entry("p2pfl", "Consortium.name")[0]
    assert "| `epsilon` | `float \\| None` | `None` |" in page("python.md")
    assert "[common fields]" in entry("p2pfl.studies", "Regression")[-1]
