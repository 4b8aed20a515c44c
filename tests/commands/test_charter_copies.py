"""Members who are never online together join and sign copies of their own, and no draft touches a running peer."""

import shutil
from pathlib import Path

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.crypto.charter.merging import merge_charters
from p2pfl.node.disk.charter_file import load_charter, save_charter
from p2pfl.node.disk.home import Home, open_home
from p2pfl.node.disk.next_charter import begin_next, upcoming
from p2pfl.node.disk.run_files import FINISHED_FILE, STATE_FOLDER
from p2pfl.node.disk.state_file import Owner
from p2pfl.node.disk.upload_log import LogContents, UploadLog
from p2pfl.node.monitoring.status import status_of
from tests.commands.running import Commands
from tests.node.homes import NAMES


@pytest.fixture
def copies(p2pfl: Commands, tmp_path: Path) -> list[Path]:
    """Return a copy of one draft for each of three members, who have a folder each."""
    invited = [word for name in NAMES for word in ("--member", name)]
    p2pfl.well("charter", "new", "draft", "--no-masks", "--rounds", "2", *invited)
    for port, name in enumerate(NAMES, 4001):
        p2pfl.well("init", name, "--announce", f"/ip4/127.0.0.1/tcp/{port}")
        shutil.copytree("draft", f"of-{name}")
    return [tmp_path / f"of-{name}" for name in NAMES]


def agree(p2pfl: Commands, copies: list[Path]) -> Path:
    """Bring the copies into force; return the merged one."""
    for command in ("join", "sign"):
        for name, copy in zip(NAMES, copies, strict=True):
            p2pfl.well("charter", command, copy, "--config", name)
        p2pfl.well("charter", "merge", *copies)
        for copy in copies[1:]:
            shutil.copy(copies[0] / "charter.toml", copy)
    return copies[0]


def test_copies_are_joined_and_signed_in_any_order_and_put_together(p2pfl: Commands, copies: list[Path]) -> None:
    ant, bee, cat = copies
    for name, copy in ((NAMES[2], cat), (NAMES[0], ant)):
        p2pfl.well("charter", "join", copy, "--config", name)
    said = p2pfl.well("charter", "merge", ant, cat)
    assert "2 members: ant, cat.example\n" in said
    assert "- bee has not joined\n" in p2pfl("charter", "check", ant).out
    assert "bee has not joined, and a signature covers all members" in p2pfl.fault("charter", "sign", ant, "-c", "ant")
    p2pfl.well("charter", "join", bee, "--config", "bee")
    p2pfl.well("charter", "merge", ant, bee)
    for copy in (bee, cat):
        shutil.copy(ant / "charter.toml", copy)
    for name, copy in zip(reversed(NAMES), reversed(copies), strict=True):
        p2pfl.well("charter", "sign", copy, "--config", name)
    assert "- bee has not signed\n" in p2pfl("charter", "check", ant).out
    assert "the charter is in force" in p2pfl.well("charter", "merge", ant, bee, cat)
    assert "in force: federation, 3 members" in p2pfl.well("charter", "check", ant)


def test_copies_with_other_settings_or_names_are_refused_and_stay_as_they_are(
    p2pfl: Commands, copies: list[Path]
) -> None:
    ant, bee, _ = copies
    p2pfl.well("charter", "join", ant, "--config", "ant")
    path = bee / "charter.toml"
    before, own = path.read_text(), (ant / "charter.toml").read_bytes()
    path.write_text(before.replace("rounds = 2", "rounds = 3"))
    assert "have different settings: training.rounds; agree on one" in p2pfl.fault("charter", "merge", ant, bee)
    path.write_text(before)
    p2pfl.well("init", "ant", "--folder", "other", "--announce", "/ip4/127.0.0.1/tcp/4009")
    p2pfl.well("charter", "join", bee, "--config", "other/ant")
    assert "ant has different keys in" in p2pfl.fault("charter", "merge", ant, bee)
    assert (ant / "charter.toml").read_bytes() == own


def test_who_knows_a_salt_cannot_come_in_by_a_merge(p2pfl: Commands, copies: list[Path]) -> None:
    agreed = load_charter(agree(p2pfl, copies) / "charter.toml")
    early = agreed.model_copy(update={"members": agreed.members[:2], "invited": None, "salts": {}, "signatures": {}})
    signed = early.model_copy(update={"salts": {"ant": agreed.salts["ant"]}})
    late = early.model_copy(update={"members": agreed.members[1:]})
    with pytest.raises(InvalidConfig, match=r"ant signed one before cat\.example had joined; write version = 2"):
        merge_charters({"one": signed, "two": late})


def run_under(home: Home) -> Home:
    """Leave what a peer leaves that has run under the present charter."""
    state, charter = home.run_path / STATE_FOLDER, load_charter(home.charter_path)
    state.mkdir(parents=True)
    UploadLog(state / "ledger", Owner(charter.hash().hex(), PeerId("peer")), LogContents()).close()
    return home


def test_a_draft_leaves_the_charter_of_a_peer_alone_and_follows_it_once_all_have_signed(
    p2pfl: Commands, copies: list[Path], tmp_path: Path
) -> None:
    agreed = agree(p2pfl, copies)
    ant = run_under(open_home(tmp_path / "ant"))
    present = load_charter(ant.charter_path)
    assert ant.run_path == ant.path / "run"
    settings = (ant.path / "peer.toml").read_text()
    (ant.path / "peer.toml").write_text(settings.replace("/tcp/4001", "/tcp/4011"))
    assert "the peer of ant runs under this charter" in p2pfl.fault("charter", "join", ant.charter_path, "-c", "ant")

    shutil.copytree(agreed, "second")
    draft = present.model_copy(update={"version": 2, "signatures": {}, "salts": {}})
    save_charter(Path("second/charter.toml"), draft)
    for name in NAMES:
        said = p2pfl.well("charter", "join", "second", "--config", name)
        assert ("set next to second" in said) == (name == "ant")
    assert open_home(ant.path).charter_path.resolve() == ant.charter_path.resolve()
    assert upcoming(open_home(ant.path)) == open_home(ant.path), "it is a draft"
    assert status_of(open_home(Path("ant"))).next == "p2pfl sign ant"
    for name in NAMES:
        p2pfl.well("charter", "sign", "second", "--config", name)
    changed = begin_next(open_home(ant.path))
    assert load_charter(changed.charter_path).version == 2
    assert open_home(ant.path) == changed
    assert (changed.config.next, changed.run_path) == ("", ant.path / "run-2")


def test_folders_of_earlier_releases_keep_their_run_folder(p2pfl: Commands, copies: list[Path], tmp_path: Path) -> None:
    agreed = load_charter(agree(p2pfl, copies) / "charter.toml")
    ant = open_home(tmp_path / "ant")
    (ant.path / "run").mkdir()
    (ant.path / "run" / FINISHED_FILE).write_text(f"{agreed.hash().hex()}\n")
    assert ant.run_path == ant.path / "run"
    (ant.path / "run" / FINISHED_FILE).write_text("another charter\n")
    assert ant.run_path == ant.path / "run-1"
