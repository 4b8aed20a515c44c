"""`p2pfl invite` and `p2pfl join` for a first charter, when operators leave things out or get them wrong."""

import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from p2pfl.commands.membership import joining
from p2pfl.commands.membership.agreeing import join_draft
from p2pfl.core.charter import Charter
from p2pfl.core.config import PeerConfig
from p2pfl.demo.credit_tables import write_credits
from p2pfl.node.charter.draft_store import DraftStore
from p2pfl.node.charter.signing import sign_draft
from p2pfl.node.disk.charter_check import terms_faults
from p2pfl.node.disk.home import create_home, open_home
from p2pfl.trial.local_federation import free_ports
from tests.commands.running import addresses, run
from tests.node.homes import make_folders

Capture = pytest.CaptureFixture[str]
INVITE = ("invite", "ant", "--member", "bee", "--member", "cat", "--wait", "0")
JOIN = ("join", "ant/charter-1/invitation", "--wait", "0")
WIDER = ("--set", "task.table.columns.age.high=150")


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> DraftStore:
    """Return the draft to which ant has invited. Those who join get it without a network."""
    monkeypatch.chdir(tmp_path)
    write_credits(tmp_path / "made", 4, 0.5, 0).banks[0].rename("credits.csv")
    run(*INVITE, "--data", "credits.csv", "--target", "default", *addresses(), code=1)
    made = DraftStore(Path("ant/charter-1/charter.toml"))

    def receive(_invited: object, path: Path, _wait: float) -> Charter:
        shutil.copytree(made.path.parent, path.parent, dirs_exist_ok=True)
        return made.read()

    monkeypatch.setattr(joining, "_receive", receive)
    monkeypatch.setattr(joining, "_offer", lambda *_: None)
    return made


def test_inviting_again_changes_the_draft_only_if_the_options_differ(store: DraftStore) -> None:
    join_draft(create_home(Path("bee"), PeerConfig(name="bee", announce=addresses()[-1:]))[0], store)
    draft, invitation = store.read(), store.invitation
    run(*INVITE, code=1)
    assert store.read() == draft
    run(*INVITE, "--member", "dog", *WIDER, code=1)
    draft = store.read()
    assert draft.awaited() == ("bee", "cat", "dog")
    assert draft.terms()["task"]["table"]["columns"]["age"]["high"] == 150
    assert terms_faults(store.path, draft, may_run_code=True) == []
    assert store.invitation == invitation


def test_a_signed_draft_keeps_its_settings(store: DraftStore, capsys: Capture) -> None:
    for name in ("bee", "cat"):
        join_draft(create_home(Path(name), PeerConfig(name=name, announce=addresses()[-1:]))[0], store)
    signed = sign_draft(open_home(Path("bee")), store.path, store.read())
    run(*INVITE, *WIDER, code=2)
    assert "bee has signed it" in capsys.readouterr().err
    assert (store.read(), terms_faults(store.path, signed, may_run_code=True)) == (signed, [])


def test_a_corrected_address_is_in_the_invitation(store: DraftStore) -> None:
    new = addresses()
    run(*INVITE, *new, code=1)
    assert store.invitation is not None
    assert store.invitation.addresses == new[-1:]


@pytest.mark.usefixtures("store")
@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        ((*INVITE, "--announce", "0.0.0.0:4001"), 2, "nobody can dial it"),
        ((*INVITE, "--set", "task.table.columns.age.high=25"), 2, "widen the ranges with --set"),
        ((*INVITE, "--set", "training.rounds=100000"), 1, "also if the model overfits"),
        (("invite", "ant", "--member", "bee", "--wait", "0"), 2, "2 members with averaging.masks = on"),
        ((*JOIN, "--name", "dog"), 2, "is not invited; choose one of bee, cat"),
        (("status", "ant"), 0, "next: p2pfl sign ant"),
        (("doctor", "ant"), 0, "; p2pfl sign ant"),
    ],
)
def test_an_operator_is_told_at_once(capsys: Capture, words: tuple[str, ...], code: int, said: str) -> None:
    run(*words, code=code)
    assert said in "".join(capsys.readouterr())


def test_an_invitation_may_be_longer_than_the_name_of_a_file(store: DraftStore) -> None:
    assert store.invitation is not None
    line = str(replace(store.invitation, addresses=store.invitation.addresses * 4))
    run("join", line, "--name", "bee", "--data", "credits.csv", *addresses(), "--wait", "0", code=1)
    assert open_home(Path("bee")).charter_path.exists()


@pytest.mark.usefixtures("store")
def test_a_terminal_asks_for_name_address_and_table(monkeypatch: pytest.MonkeyPatch) -> None:
    address = addresses()[-1]
    answers = iter(["dog", "bee", address, "credits.csv"])
    monkeypatch.setitem(sys.modules, "click", None)  # p2pfl does not depend on it
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr("typer.prompt", lambda _: next(answers))
    run(*JOIN, "--listen", address, code=1)
    config = open_home(Path("bee")).config
    assert (config.announce, config.data) == ((address,), {"path": "../credits.csv"})


@pytest.mark.usefixtures("store")
def test_another_invitation_never_replaces_a_charter_in_force(tmp_path: Path, capsys: Capture) -> None:
    folders = make_folders(tmp_path / "f", "quadratics", free_ports(1)[0])
    kept = folders.homes["bee"].path / "charter-1" / "charter.toml"
    kept.parent.mkdir()
    shutil.copy(folders.charter_path, kept)
    run(*JOIN, "--name", "bee", "--folder", "f", "--data", "credits.csv", code=2)
    assert "join with another --folder" in capsys.readouterr().err
    assert kept.read_text() == folders.charter_path.read_text()
