"""No option is ignored without a word; and an operator's first steps, with the options that people really give."""

import re
from email.message import EmailMessage
from pathlib import Path

import pytest

from p2pfl.commands.membership.agreeing import join_draft
from p2pfl.core.config import PeerConfig
from p2pfl.core.invitation import Invitation, read_invitation, text_of_mail
from p2pfl.demo.run import prepare_demo
from p2pfl.demo.settings import DemoSettings
from p2pfl.node.charter.draft_store import DraftStore
from p2pfl.node.charter.signing import sign_draft
from p2pfl.node.disk.charter_file import load_any_charter, load_charter
from p2pfl.node.disk.home import create_home, open_home
from tests.commands.running import addresses, run
from tests.node.homes import make_folders

INVITATION = Invitation("meadow", "p" * 52, ("/dns/a.example/tcp/4001",), "aes", bytes(range(32)), bytes(16))


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("words", "option"),
    [
        ("scenario explain --set peers=3", "--set"),
        ("topology --peers 5", "--peers"),
        ("replay trace.jsonl --peers 5", "--peers"),
        ("replay --seed 1 --lie header", "--lie"),
        ("replay --seed 1 --matrix 4 --no-masks", "--masks"),
        ("replay --seed 1 --save out --round 1", "--round"),
        ("charter new fed --topology ring --regroup never", "--regroup"),
        ("demo --topology ring --group-size 3", "--group-size"),
        ("demo --epsilon three", "--epsilon"),
        ("invite a --member b --charter fed --target x", "--target"),
        ("privacy fed --config a", "--config"),
        ("init a --announce 0.0.0.0:4001", "--announce"),
    ],
)
def test_an_option_without_effect_is_refused(capsys, words, option):
    run(*words.split(), code=2)
    assert capsys.readouterr().err.startswith(f"error: {option}")
    assert not list(Path().iterdir())


@pytest.mark.parametrize(
    ("announce", "port"),
    [("a.example:5005", 5005), ("/dns/a.example/tcp/443", 4001), ("/dns/a.example/tcp/8443/tls/ws", 4001)],
)
def test_a_peer_listens_at_the_port_that_it_announces(announce, port):
    run("init", "a", "--announce", announce)
    assert open_home(Path("a")).config.listen == (f"/ip4/0.0.0.0/tcp/{port}", f"/ip6/::/tcp/{port}")


def test_inviting_again_takes_another_target_and_name():
    rows = (f"{number % 50},{'ab'[number % 2]},{'xy'[number // 2 % 2]}" for number in range(200))
    Path("t.csv").write_text("\n".join(["age,job,purpose", *rows]))
    words = ("invite", "a", "--member", "b", "--member", "c", "--data", "t.csv", *addresses(), "--wait", "0")
    run(*words, "--target", "purpose", code=1)
    run(*words, "--target", "job", "--name", "jobs", code=1)
    draft = load_charter(Path("a/charter-1/charter.toml"))
    assert (draft.task.table.target.column, draft.name) == ("job", "jobs")


@pytest.mark.parametrize(
    ("content", "line"),
    [
        (None, "warning: --data t.csv: there is no such file"),
        ("", "warning: jobs on tables cannot read"),
        ("age,job\n30,a\n40,b\n", "t.csv: 2 rows"),
    ],
)
def test_the_data_is_looked_at_although_the_charter_has_no_training(capsys, content, line):
    if content is not None:
        Path("t.csv").write_text(content)
    run("invite", "a", "--member", "b", "--data", "t.csv", *addresses(), "--wait", "0", code=1)
    assert line in capsys.readouterr().out


def test_two_members_without_a_task_are_told_what_the_other_learns(capsys):
    run("invite", "a", "--member", "b", *addresses(), "--wait", "0", code=1)
    store, other = (
        DraftStore(Path("a/charter-1/charter.toml")),
        create_home(Path("b"), PeerConfig(name="b", announce=addresses()[-1:]))[0],
    )
    join_draft(other, store)
    for home in (open_home(Path("a")), other):
        sign_draft(home, store.path, store.read())
    for words, code in (
        ("status a", 0),
        ("doctor a", 1),
        ("charter show a/charter-1", 0),
        ("charter check a/charter-1", 0),
    ):
        run(*words.split(), code=code)
        assert "the other one can take its own part out of any sum" in capsys.readouterr().out
    run("change", "a", "--rounds", "3", code=2)
    run("invite", "a", "--member", "c", "--wait", "0", code=1)
    assert load_any_charter(Path("a/charter-2/charter.toml")).awaited() == ("b", "c")


def test_status_says_unmasked(tmp_path, capsys):
    folders = make_folders(tmp_path / "f", "quadratics")
    run("status", folders.homes["ant"].path)
    assert "NO SECURE AGGREGATION" in capsys.readouterr().out
    run("privacy", folders.homes["ant"].path)


@pytest.mark.parametrize("saved", ["text", "quoted-printable", "base64", "html", "utf-16"])
def test_an_invitation_is_found_in_a_saved_mail(saved):
    line = str(INVITATION)
    text = (
        f"Grüße, it begins with p2pfl-invitation: as always\n\n> {line[:70]}\n> {line[70:]}\nBest regards.\n"
        + "x" * 20_000
    )
    mail = EmailMessage()
    if saved == "html":
        mail.set_content(f"<p>{line[:60]}<wbr>{line[60:]}&nbsp;</p><p>Regards</p>", subtype="html")
    elif saved in ("quoted-printable", "base64"):
        mail.set_content(f"Grüße\n{line}.\nRegards", cte=saved)
    content = text.encode("utf-8" if saved == "text" else saved) if saved in ("text", "utf-16") else mail.as_bytes()
    assert read_invitation(text_of_mail(content)) == INVITATION


def test_the_help_shows_no_type_for_a_flag(capsys):
    run("change", "--help")
    assert not {"<bool>", "<list[str]>"} & {*capsys.readouterr().out.split()}


def test_the_help_says_federated_learning_and_lists_the_main_job_before_the_add_ons(capsys):
    for option in ("--help", "--help-all"):
        run(option)
        text = capsys.readouterr().out
        assert "federated learning" in " ".join(text.lower().split()[:20])
        listed = re.findall(r"^[ │] ([a-z-]+) ", text, re.MULTILINE)
        main_job = [listed.index(name) for name in ("demo", "run", "invite", "propose", "approve", "export")]
        assert main_job == sorted(main_job)
        assert main_job[-1] < min(listed.index("study"), listed.index("vertical"))


def _write_ages():
    rows = (f"{20 + number % 50},{'xy'[number % 2]}" for number in range(200))
    Path("t.csv").write_text("\n".join(["age,purpose", *rows]))


def test_an_invitation_has_noise_only_if_asked_and_it_follows_the_settings():
    _write_ages()
    words = ("invite", "a", "--member", "b", "--member", "c", "--data", "t.csv", *addresses(), "--wait", "0")
    path = Path("a/charter-1/charter.toml")
    run(*words, "--target", "purpose", code=1)
    assert load_charter(path).privacy is None
    run(*words, "--epsilon", "3", code=1)
    draft = load_charter(path)
    assert (draft.privacy.examples.noise, draft.training.batch_size, draft.training.patience) == (4.29, 1024, None)
    assert (draft.task.table.columns["age"].mean, draft.task.table.columns["age"].deviation) == (45, 10)
    run(*words, "--set", "training.rounds=200", code=1)
    assert load_charter(path).rounds == 200
    run(*words, "--epsilon", "none", code=1)
    assert (load_charter(path).privacy, load_charter(path).training.patience) == (None, 30)


@pytest.mark.parametrize("task", ["--task digits", "--task tabular --data t.csv --target purpose"])
def test_a_new_charter_has_noise_only_if_asked(task):
    _write_ages()
    run("charter", "new", "plain", *task.split())
    assert load_charter(Path("plain/charter.toml")).privacy is None
    run("charter", "new", "noisy", *task.split(), "--epsilon", "3")
    assert load_charter(Path("noisy/charter.toml")).privacy.examples.noise == 4.29


def test_a_demo_of_a_table_has_the_noise_of_a_proposal():
    prepare_demo(Path("run"), DemoSettings(peers=3, task="tabular", epsilon=3.0))
    charter = load_charter(Path("run/charter.toml"))
    assert (charter.privacy.noise, charter.privacy.examples.noise, charter.training.batch_size) == (None, 4.29, 1024)
