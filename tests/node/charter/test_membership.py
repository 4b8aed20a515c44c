"""A member reveals its salt once for each version of a charter, so nobody can choose the groups by asking again."""

from collections.abc import Callable
from pathlib import Path

import pytest

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.charter.beacon import beacon_of, commitment_to
from p2pfl.node.charter.membership import REVEALED_FILE, join_charter, reveal_salt
from p2pfl.node.disk.charter_file import load_charter, save_charter
from tests.commands.running import Commands
from tests.node.homes import Folders, make_folders

OTHER_SALT = bytes(range(32))


@pytest.fixture
def folders(tmp_path: Path) -> Folders:
    return make_folders(tmp_path)


def sign(p2pfl: Commands, folders: Folders, name: str) -> str:
    return p2pfl.well("charter", "sign", str(folders.charter_path), "--config", str(folders.homes[name].path))


def with_other_salt(charter: Charter, name: str) -> Charter:
    """Return what a liar hands out who knows all salts, and has replaced its own by one that it likes better."""
    members = [
        member.model_copy(
            update={"salt_commitment": commitment_to(OTHER_SALT, charter.name, charter.version, member.peer_id)}
        )
        if member.name == name
        else member
        for member in charter.members
    ]
    salts = {**charter.salts, name: OTHER_SALT.hex()}
    return charter.model_copy(update={"members": tuple(members), "salts": salts, "signatures": {}})


def test_nobody_signs_a_version_again_in_which_a_member_has_replaced_its_salt(
    p2pfl: Commands, folders: Folders
) -> None:
    for name in folders.homes:
        sign(p2pfl, folders, name)
    agreed = folders.charter()
    chosen = with_other_salt(agreed, "cat.example")
    assert beacon_of(chosen) != beacon_of(agreed), "it would draw other groups"
    save_charter(folders.charter_path, chosen)
    before = folders.charter_path.read_bytes()
    line = p2pfl.fault("charter", "sign", str(folders.charter_path), "--config", str(folders.homes["ant"].path))
    assert line == (
        "ant has signed version 1 of meadow with other members or commitments, and its salt is known since; "
        "write version = 2 into the draft, and all join again"
    )
    assert folders.charter_path.read_bytes() == before
    draft = chosen.model_copy(update={"version": 2, "salts": {}})
    for home in folders.homes.values():
        draft = join_charter(draft, home.member(draft))
    save_charter(folders.charter_path, draft)
    said = [sign(p2pfl, folders, name) for name in folders.homes]
    assert "the charter is in force" in said[-1]


def test_the_same_members_may_sign_again(p2pfl: Commands, folders: Folders) -> None:
    sign(p2pfl, folders, "ant")
    record, signed = folders.homes["ant"].path / REVEALED_FILE, folders.charter_path.read_bytes()
    remembered = record.read_bytes()
    assert record.stat().st_mode & 0o777 == 0o600
    sign(p2pfl, folders, "ant")
    assert (folders.charter_path.read_bytes(), record.read_bytes()) == (signed, remembered), "nothing changes"
    charter = load_charter(folders.charter_path)
    shorter = charter.model_copy(update={"training": charter.training.model_copy(update={"rounds": 1})})
    save_charter(folders.charter_path, shorter)
    sign(p2pfl, folders, "ant")
    assert record.read_bytes() == remembered, "the groups do not depend on other terms"


@pytest.mark.parametrize(
    "change",
    [
        lambda charter: with_other_salt(charter, "bee"),
        lambda charter: charter.model_copy(update={"members": charter.members[:2], "signatures": {}, "salts": {}}),
    ],
    ids=["another salt", "a member less"],
)
def test_whatever_the_beacon_depends_on_is_remembered(folders: Folders, change: Callable[[Charter], Charter]) -> None:
    home, charter = folders.homes["ant"], folders.charter()
    reveal_salt(home, charter)
    with pytest.raises(InvalidConfig, match="write version = 2 into the draft"):
        reveal_salt(home, change(charter))


def test_a_damaged_record_is_an_error(folders: Folders) -> None:
    home = folders.homes["ant"]
    (home.path / REVEALED_FILE).write_text("meadow one\n")
    with pytest.raises(InvalidConfig, match="not a record of revealed salts; restore it from your backup"):
        reveal_salt(home, folders.charter())
