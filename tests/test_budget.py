"""The list of long cases names tests that exist, and selects what it says."""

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
    listed = [(file, test) for file, tests in BUDGET["long"].items() for test in tests]
    listed += [(file, test or "*") for file, _, test in (name.partition("::") for name in BUDGET["slow"])]
    assert [f"{file}::{test}" for file, test in listed if test not in defined(file)] == []


@pytest.fixture
def run(pytester, monkeypatch):
    """Return a function that runs the quick tests of two small files under a list of long cases."""
    cases = "import pytest\n@pytest.mark.parametrize('n', [1, 2, 3])\ndef test_many(n): pass\ndef test_one(): pass"
    pytester.makeini("[pytest]\nmarkers = long")
    pytester.makepyfile(**{"a/test_listed": cases, "test_unlisted": cases})
    monkeypatch.setattr(budget, "HERE", pytester.path)

    def run(listed):
        monkeypatch.setattr(budget, "BUDGET", {"long": {"a/test_listed.py": listed}, "slow": {}, "seconds": {"a": 7}})
        return pytester.runpytest_inprocess("-m", "not long", "--disable-plugin-autoload", plugins=[budget.Budget()])

    return run


@pytest.mark.parametrize(
    ("listed", "left_out"), [({"test_many": ["2"]}, 2), ({"test_one": []}, 1), ({"*": [], "test_one": True}, 3)]
)
def test_only_the_named_cases_of_a_listed_test_are_quick(run, listed, left_out):
    result = run(listed)
    result.assert_outcomes(passed=8 - left_out, deselected=left_out)
    result.stdout.re_match_lines([r"a +\d+ +7"])


def test_a_case_that_no_longer_exists_is_an_error(run):
    result = run({"test_many": ["4"]})
    result.assert_outcomes(errors=1)
    result.stdout.fnmatch_lines(["*test_many has no case '4'*"])
