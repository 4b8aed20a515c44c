"""The list of slow tests names tests that exist, and `long_except` selects what it says."""

import re
from functools import cache

import pytest

from tests import budget
from tests.budget import BUDGET, HERE

pytest_plugins = ["pytester"]


@cache
def defined(file):
    path = HERE / file
    return {"*", *re.findall(r"^(?:async )?def (\w+)\(", path.read_text("utf-8"), re.M)} if path.exists() else set()


def test_every_listed_test_exists():
    listed = [(file, test or "*") for file, _, test in (name.partition("::") for name in BUDGET["slow"])]
    assert [f"{file}::{test}" for file, test in listed if test not in defined(file)] == []


def test_only_test_files_mark_tests_as_alone():
    """The Makefile searches test files for the marker. A test that got it from another file would never run."""
    helpers = [path for path in HERE.rglob("*.py") if not path.name.startswith("test_")]
    assert [path for path in helpers if re.search(r"mark\.alone", path.read_text("utf-8"))] == []


TESTS = """
import pytest

@pytest.mark.long_except({quick!r})
@pytest.mark.parametrize("n", [1, 2, 3])
def test_many(n): pass

def test_one(): pass
"""


@pytest.fixture
def run(pytester, monkeypatch):
    """Return a function that runs the quick tests of two small files, in which one case of three is named as quick."""
    pytester.makeini("[pytest]\nmarkers =\n long\n long_except")
    monkeypatch.setattr(budget, "BUDGET", {"slow": {}, "seconds": {"a": 7}})

    def run(quick):
        pytester.makepyfile(**{"a/test_first": TESTS.format(quick=quick), "test_second": TESTS.format(quick="1")})
        return pytester.runpytest_inprocess("-m", "not long", "--disable-plugin-autoload", plugins=[budget.Budget()])

    return run


def test_only_the_named_cases_are_quick(run):
    result = run("2")
    result.assert_outcomes(passed=4, deselected=4)
    result.stdout.re_match_lines([r"a +\d+ +7"])


def test_a_case_that_no_longer_exists_is_an_error(run):
    result = run("4")
    result.assert_outcomes(errors=1)
    result.stdout.fnmatch_lines(["*test_many has no case '4'*"])
