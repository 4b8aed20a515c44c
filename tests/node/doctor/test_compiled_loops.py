"""`doctor` says what the compiled loops would gain, only where they are missing."""

import pytest

from p2pfl.crypto import loops
from p2pfl.node.doctor import own_checks
from p2pfl.node.doctor.findings import Environment, Level


@pytest.mark.parametrize(("built", "advice"), [(None, "install a C compiler"), (object(), "AVX2")])
def test_missing_loops_are_named_but_are_no_fault(built, advice, monkeypatch):
    monkeypatch.setattr(own_checks, "find_spec", lambda _: built)
    monkeypatch.setattr(loops, "_COMPILED", None)
    (finding,) = own_checks.version_findings(Environment())
    assert finding.level is Level.OK
    assert "halve the CPU time" in finding.what
    assert advice in finding.todo
    monkeypatch.setattr(loops, "_COMPILED", object())
    (finding,) = own_checks.version_findings(Environment())
    assert "loops" not in finding.line()
