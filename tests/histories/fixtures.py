"""What the tests of histories share."""

import shutil

import pytest

from tests.combinations.forks import forking_python

MARKS = [pytest.mark.long, pytest.mark.skipif(not shutil.which("jq"), reason="the manual's hook needs jq")]


@pytest.fixture(scope="module")
def python():
    with forking_python("tests.histories.preloaded") as program:
        yield program
