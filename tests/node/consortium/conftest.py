"""What the tests of a member's side share."""

import pytest

from p2pfl import cli
from p2pfl.node.jobs.kind import _KINDS, _Entry
from tests.living import BANKS, make_consortium
from tests.node.consortium import offline


@pytest.fixture
def banks(tmp_path, monkeypatch):
    """Three members without peers, which know the kind `toy`."""
    monkeypatch.setitem(_KINDS, "toy", _Entry(offline.Toy.family, offline.__name__))
    return offline.Offline(make_consortium(tmp_path, BANKS[:3]))


@pytest.fixture
def p2pfl(capsys):
    """Run a command in this process; return its output, or its error if it is to fail with `code`."""

    def run(*arguments, code=0):
        with pytest.raises(SystemExit) as ended:
            cli.main([str(each) for each in arguments])
        out, error = capsys.readouterr()
        assert ended.value.code == code, out + error
        return out if code == 0 else error or out

    return run
