import sys

import pytest

from p2pfl.node.libp2p import stand_ins


def test_only_a_missing_package_gets_a_stand_in_which_raises_when_used(monkeypatch):
    monkeypatch.setattr(stand_ins, "CLASSES", {"no_such_package": ("Key",), "this": ("Key",)})
    stand_ins.add_stand_ins()
    assert "this" not in sys.modules
    with pytest.raises(ImportError, match="no_such_package is not installed"):
        sys.modules.pop("no_such_package").Key(b"secret")
