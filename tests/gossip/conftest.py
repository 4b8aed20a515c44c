"""Fixtures for the tests of protocols."""

import pytest

from tests.gossip.tampering import AWAITED


@pytest.fixture(autouse=True)
def _lies_are_told():
    AWAITED.clear()
    yield
    assert not AWAITED, f"a lie or fault never happened: {[getattr(each, '__code__', each) for each in AWAITED]}"
