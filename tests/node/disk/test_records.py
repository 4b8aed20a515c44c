import pytest

from p2pfl.node.disk.store import has_record


def test_a_record_that_cannot_be_reached_does_not_count_as_absent(tmp_path):
    record = tmp_path / "job" / "begun"
    assert has_record(tmp_path)
    assert not has_record(record)
    record.parent.symlink_to(record.parent)  # Unlike a missing permission, a loop also stops root.
    with pytest.raises(OSError, match="begun"):
        has_record(record)
