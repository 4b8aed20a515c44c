"""Questions without a terminal, on real pipes."""

import os
import sys

import pytest

from p2pfl.commands import consent
from p2pfl.commands.consent import ask
from p2pfl.core.errors import InvalidConfig


@pytest.fixture
def pipe(monkeypatch):
    monkeypatch.setattr(consent, "ANSWER_SECONDS", 0)
    reading, writing = os.pipe()
    with os.fdopen(reading) as stdin, os.fdopen(writing, "wb", buffering=0) as other_end:
        monkeypatch.setattr(sys, "stdin", stdin)
        yield other_end


@pytest.mark.parametrize("answer", ["n\n", "No\r\n", "n", "\n", "否\n", "0\n", "not yet\n", "1a2b3c4d\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_any_answer_but_yes_refuses(pipe, answer, encoding):
    pipe.write(answer.encode(encoding))
    with pytest.raises(InvalidConfig, match="is not yes"):
        ask("approve it?", yes=False)


def test_each_question_takes_its_own_line(pipe):
    pipe.write(b"Yes\r\ny\n")
    ask("approve it?", yes=False)
    ask("all the same?", yes=False)
    with pytest.raises(InvalidConfig, match="no answer came"):
        ask("really?", yes=False)


@pytest.mark.parametrize("stdin", ["silent", "empty", "missing"])
def test_no_answer_signs_nothing_and_names_the_option(pipe, monkeypatch, stdin):
    if stdin == "empty":
        pipe.close()
    elif stdin == "missing":
        monkeypatch.setattr(sys, "stdin", None)
    with pytest.raises(InvalidConfig, match=r"no answer came.*add --yes"):
        ask("approve it?", yes=False)


def test_the_option_leaves_the_input_to_the_calling_shell(pipe):
    pipe.write(b"1a2b3c4d\n")
    pipe.close()
    ask("approve it?", yes=True)
    assert sys.stdin.read() == "1a2b3c4d\n"
