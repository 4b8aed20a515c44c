"""Questions without a terminal, on real pipes."""

import os
import sys

import pytest
import typer

from p2pfl.cli import _app_for
from p2pfl.commands import consent
from p2pfl.commands.consent import Consent
from p2pfl.core.errors import InvalidConfig

CONTEXT = typer.Context(typer.main.get_command(_app_for("approve")))


@pytest.fixture
def pipe(monkeypatch):
    monkeypatch.setattr(consent, "ANSWER_SECONDS", 0)
    reading, writing = os.pipe()
    with os.fdopen(reading) as stdin, os.fdopen(writing, "wb", buffering=0) as other_end:
        monkeypatch.setattr(sys, "stdin", stdin)
        yield other_end


@pytest.mark.parametrize("answer", ["n\n", "No\r\n", "n", "\n", "否\n", "0\n", "not yet\n", "no, not 1a2b3c4d\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_any_answer_but_yes_refuses(pipe, answer, encoding):
    pipe.write(answer.encode(encoding))
    with pytest.raises(InvalidConfig, match="is not yes"):
        Consent(CONTEXT, yes=False).ask("approve it?")


@pytest.mark.parametrize(
    "answer",
    [
        "do not approve 1a2b3c4d",
        "1a2b3c4d: no",
        "wait for #12",
        "# never",
        "it costs $5",
        "epsilon=9 is too high",
        "approve=no",
        "p2pfl must not sign",
        "stop p2pfl approve",
        "不批准=1a2b3c4d",
    ],
)
def test_a_refusal_that_resembles_a_line_of_shell_refuses(pipe, answer):
    pipe.write(f"{answer}\n".encode())
    with pytest.raises(InvalidConfig, match="is not yes"):
        Consent(CONTEXT, yes=False).ask("approve it?")


def test_each_question_takes_its_own_line(pipe):
    pipe.write(b"Yes\r\nn\n")
    questions = Consent(CONTEXT, yes=False)
    questions.ask("approve it?")
    assert questions.is_given
    with pytest.raises(InvalidConfig):
        questions.ask("all the same?")


def test_silence_is_no_answer_and_a_late_no_counts(pipe):
    questions = Consent(CONTEXT, yes=False)
    questions.ask("approve it?")
    assert not questions.is_given
    pipe.write(b"n\n")
    with pytest.raises(InvalidConfig):
        questions.verify_no_late_refusal()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can look into a pipe")
@pytest.mark.parametrize(
    "text",
    [
        "",
        "1a2b3c4d\n5e6f7a8b\n",
        "\np2pfl jobs b\n",
        "JOB=$(cat job.txt)\n",
        "export A='b c'\n",
        ".venv/bin/p2pfl run a.py\n",
    ],
)
def test_the_input_of_a_calling_shell_stays_unread(pipe, text):
    pipe.write(text.encode())
    pipe.close()
    questions = Consent(CONTEXT, yes=False)
    questions.ask("approve it?")
    assert (questions.is_given, sys.stdin.read()) == (False, text)


def test_a_late_no_to_the_second_question_counts(pipe):
    pipe.write(b"y\n")
    questions = Consent(CONTEXT, yes=False)
    questions.ask("approve it?")
    questions.ask("all the same?")
    pipe.write(b"n\n")
    with pytest.raises(InvalidConfig):
        questions.verify_no_late_refusal()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can look into a pipe")
def test_a_member_folder_is_no_answer_unless_it_is_named_like_one(pipe, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("no", "north"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "peer.toml").touch()
    pipe.write(b"no\nnorth\n")
    pipe.close()
    with pytest.raises(InvalidConfig, match="is not yes"):
        Consent(CONTEXT, yes=False).ask("approve it?")
    Consent(CONTEXT, yes=False).ask("approve it?")
    assert sys.stdin.read() == "north\n"
