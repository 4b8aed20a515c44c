"""`p2pfl change` and `p2pfl sign` on a charter in force, before and after the others answer."""

from contextlib import suppress
from pathlib import Path

import pytest

from p2pfl import cli
from p2pfl.commands.membership.agreeing import join_draft
from p2pfl.node.charter.change import pending
from p2pfl.node.charter.drafts import Drafts
from p2pfl.node.disk.home import change_settings, open_home
from p2pfl.node.disk.port_lock import peers_turn
from p2pfl.trial.local_federation import free_ports
from tests.commands.running import NEW, run
from tests.node.homes import Folders, make_folders, propose
from tests.node.jobs.peers import found


@pytest.fixture
def folders(tmp_path: Path) -> Folders:
    return make_folders(tmp_path / "f", "quadratics", free_ports(1)[0])


def test_a_new_address_is_in_the_draft_that_all_others_sign(
    folders: Folders, capsys: pytest.CaptureFixture[str]
) -> None:
    ant, new = folders.homes["ant"].path, NEW.format(*free_ports(1))
    run("change", ant, "--announce", new, "--listen", new, "--wait", "0", code=1)
    assert "still missing: bee, cat.example" in capsys.readouterr().out
    home = open_home(ant)
    assert (home.config.announce, home.config.listen) == ((new,), (new,))
    store = pending(home)
    assert store is not None
    draft = store.read()
    member = draft.member("ant")
    assert member is not None
    assert member.addresses == (new,)
    assert draft.awaited() == ("bee", "cat.example")


def test_the_same_change_goes_on_and_another_one_takes_its_place(folders: Folders, capsys) -> None:
    ant = folders.homes["ant"]
    propose(ant, rounds=7)
    run("change", ant.path, "--rounds", "7", "--wait", "0", code=1)
    assert [each.state for each in Drafts(ant).all()] == ["open"]
    run("change", ant.path, "--remove", "bee", "--wait", "0", code=1)
    assert "is withdrawn: each member has one open draft" in capsys.readouterr().out
    assert [(each.charter.version, each.state) for each in Drafts(ant).all()] == [(2, "withdrawn"), (3, "open")]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("change --announce 0.0.0.0:4001", "nobody can dial it"),
        ("change --announce 127.0.0.1:4001 --remove dog", "dog is not a member"),
        ("change --remove bee --remove cat.example", "at least two members"),
        ("invite --member dog --target purpose", "to begin a second task"),
        ("invite --member dog --name purposes", "do not apply"),
        ("invite --member dog --passphrase", "apply to a new key only"),
        ("change --set model.parameters=7", "a change keeps the name, the task"),
        ("change --leave --code 1", "signs nothing"),
        ("change --withdraw --rounds 3", "take only --reason"),
        ("change --rounds 3 --reason why", "applies to --withdraw and --refuse only"),
    ],
)
def test_a_refused_change_leaves_the_settings_as_they_are(
    folders: Folders, capsys: pytest.CaptureFixture[str], words: str, said: str
) -> None:
    ant = open_home(folders.homes["ant"].path)
    run(*words.split(), ant.path, "--wait", "0", code=2)
    assert said in capsys.readouterr().err
    assert open_home(ant.path) == ant


@pytest.mark.parametrize("words", ["sign", "change --rounds 7", "invite --member ant"])
def test_without_its_key_a_member_begins_nothing(
    folders: Folders, capsys: pytest.CaptureFixture[str], words: str
) -> None:
    ant = folders.homes["ant"]
    ant.identity_path.unlink()
    run(*words.split(), ant.path, "--wait", "0", code=2)
    assert "another member runs p2pfl invite" in capsys.readouterr().err
    assert not ant.identity_path.exists()
    assert pending(open_home(ant.path)) is None


def test_only_the_draft_whose_code_was_compared_is_signed(
    folders: Folders, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    ant, bee, _ = folders.homes.values()
    store = propose(ant, rounds=7)
    for home in folders.homes.values():
        join_draft(home, store)

    def confirm(_: str) -> bool:
        join_draft(change_settings(bee, {"announce": [NEW.format(*free_ports(1))]}), store)
        return True

    monkeypatch.setattr("typer.confirm", confirm)
    run("sign", ant.path, "--wait", "0", code=2)
    assert "the draft has changed meanwhile" in capsys.readouterr().err
    assert not store.read().signatures


@pytest.mark.parametrize("words", ["sign", "change --announce 127.0.0.1:4999", "charter sign"])
def test_whatever_signs_shows_first_what_differs_and_gets_weaker(tmp_path, capsys, monkeypatch, words) -> None:
    *_, own, liar = homes = found(tmp_path, 4, "quadratics")
    weaker = Drafts(liar).present.averaging.model_dump() | {"masks": "off", "colluders": 0}
    store = propose(liar, 60, terms={"averaging": weaker})
    for home in homes:
        join_draft(home, store)
    record = Drafts(liar).open()[0].record
    kept = Drafts(own).take(store.read(), liar.identity().peer_id, record.kept, record.stances).store
    monkeypatch.setattr("typer.confirm", lambda _: True)
    with peers_turn(own, print), suppress(SystemExit):
        where = [kept.path, "--config", own.path] if words == "charter sign" else [own.path, "--wait", "0"]
        cli.main([*words.split(), *map(str, where)])
    if words.startswith("change"):
        assert not kept.read().signatures, "its own change is another draft"
        return
    shown = capsys.readouterr().out.partition("m2 has signed")[0]
    assert "m2" in kept.read().signatures
    for line in (
        "proposed by m3",
        "averaging.colluders: 1 -> 0",
        "WEAKER    without secure aggregation",
    ):
        assert line in shown


def test_a_change_after_the_last_round_trains_none_unless_it_asks(folders: Folders) -> None:
    ant = folders.homes["ant"]
    ant.run_path.mkdir()
    (ant.run_path / "finished").write_text(folders.charter().hash().hex())
    for words, rounds in ((("--remove", "bee"), 0), (("--rounds", "3"), 3)):
        run("change", ant.path, *words, "--wait", "0", code=1)
        assert Drafts(ant).open()[0].charter.rounds == rounds
