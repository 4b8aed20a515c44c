"""Fixtures for the tests of protocols."""

import pytest

from p2pfl.core.terms import PROTECTION
from tests.pump import GroupPump


@pytest.fixture
def first_release(monkeypatch):
    """Let pumps run under a charter without `averaging.protection`, for what only such a charter does."""
    monkeypatch.setattr(GroupPump, "protection", None)


@pytest.fixture(params=[PROTECTION, None], ids=["new", "first release"])
def protection(request, monkeypatch):
    """Run a test under a new charter, and under one without `averaging.protection`."""
    monkeypatch.setattr(GroupPump, "protection", request.param)
    return request.param
