"""Fixtures for the tests of protocols."""

import pytest

from p2pfl.core.terms import PROTECTION
from tests.gossip.tampering import AWAITED
from tests.pump import GroupPump


@pytest.fixture(autouse=True)
def _lies_are_told():
    AWAITED.clear()
    yield
    assert not AWAITED, f"a lie or fault never happened: {[getattr(each, '__code__', each) for each in AWAITED]}"


@pytest.fixture
def first_release(monkeypatch):
    """Let pumps run under a charter without `averaging.protection`, for what only such a charter does."""
    monkeypatch.setattr(GroupPump, "protection", None)


@pytest.fixture(params=[PROTECTION, None], ids=["new", "first release"])
def protection(request, monkeypatch):
    """Run a test under a new charter, and under one without `averaging.protection`."""
    monkeypatch.setattr(GroupPump, "protection", request.param)
    return request.param
