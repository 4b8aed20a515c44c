"""The generated pages of docs/reference are up to date, and explain every setting."""

import importlib
import inspect
import re

import pytest

from tests.docs.reference import FOLDER, PAGES, STABLE, page, settings


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_up_to_date(name):
    assert (FOLDER / name).read_text("utf-8") == page(name), "run: python -m tests.docs.reference"


def test_every_setting_has_a_meaning():
    assert [row for row in settings() if re.fullmatch(r"\| `.*\|  \|", row)] == [], "add it under Attributes:"


@pytest.mark.parametrize("name", ["p2pfl", "p2pfl.studies", "p2pfl.lab"])
def test_what_a_package_exports_is_listed_as_stable(name):
    module = importlib.import_module(name)
    exported = {each: getattr(module, each) for each in module.__all__}
    callables = {each for each, value in exported.items() if inspect.isclass(value) or inspect.isfunction(value)}
    assert callables <= set(STABLE[name]), "add it to stable_names.toml, or remove it from __all__"
