"""Every command that a page of the manual shows is accepted by the command line as it is written. None is run."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer.main

from p2pfl import cli

ROOT = Path(__file__).parents[2]
GENERATED = ROOT / "docs/reference/commands.md"
"""Made from the commands themselves. It shows how they are used, and no examples."""
PAGES = sorted(
    {*ROOT.glob("README*.md"), ROOT / "CONTRIBUTING.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.md")}
    - {GENERATED}
)
ROOT_COMMAND = typer.main.get_command(cli.app)
SHELL_OPERATORS = {"|", "||", "&", "&&", ";", ">", ">>", "<", ">&"}


def commands_in(page: str) -> Iterator[tuple[str, bool]]:
    """Yield each command of a page, and whether it stands on a line of its own or else in a sentence."""
    page = re.sub(r"\\\n\s*", " ", page)
    for match in re.finditer(r"^[ \t]*(?:\$ )?p2pfl ([a-z-].*)$", page, re.MULTILINE):
        is_indented = match[0].startswith("    ")
        is_fenced = page.count("```", 0, match.start()) % 2 == 1
        if is_indented or is_fenced:
            yield match[1], True
    prose = re.sub(r"^```.*?^```$", "", page, flags=re.MULTILINE | re.DOTALL)
    for span in re.findall(r"`([^`]+)`", prose):
        if span.startswith("p2pfl "):
            yield " ".join(span.split()[1:]), False


def words_of(line: str) -> list[str]:
    """Return a command's arguments as a shell passes them."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    words = []
    for word in lexer:
        if word in SHELL_OPERATORS:
            break
        words.append(word)
    return [word for word in cli._with_values(words) if word not in ("--debug", "--help", "--help-all")]


def refusal_of(line: str, is_whole: bool) -> str | None:
    """Return why the command line refuses a command; None if it does not.

    A sentence may name a command, or a command and its options, without all that a call needs. Once it gives an
    argument, it shows a call, which has to be complete.
    """
    words = words_of(line)
    is_cut_short = bool(words) and words[-1] in ("...", "…")
    words = [word for word in words if word not in ("...", "…")]
    for place in range(1, len(words)):
        if words[place - 1].startswith("--") and words[place].isupper():  # A word such as N stands for a value.
            words[place] = "1"
    command = ROOT_COMMAND
    while hasattr(command, "commands") and words and not words[0].startswith("-"):
        name = words.pop(0)
        if name.isupper():
            return None
        if name not in command.commands:
            return f"there is no command {name}"
        command = command.commands[name]
    if hasattr(command, "commands") or not (words or is_whole):
        return None
    is_call = is_whole or not words[0].startswith("-")
    try:
        command.make_context("p2pfl", words)
    except Exception as error:  # noqa: BLE001 - its class depends on the version of typer
        message = error.format_message()
        is_incomplete = message.startswith("Missing") or "requires an argument" in message
        if is_incomplete and (is_cut_short or not is_call):
            return None
        return message
    return None


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_each_command_of_a_page_is_accepted(page):
    refusals = {line: refusal_of(line, is_whole) for line, is_whole in commands_in(page.read_text("utf-8"))}
    assert not {line: refusal for line, refusal in refusals.items() if refusal}


@pytest.mark.parametrize(
    ("page", "refusal"),
    [
        ("Then `p2pfl export bank\n--job JOB` writes it.", "Missing argument"),
        ("```sh\np2pfl predict bank new.csv \\\n  --reason 3\n```", "No such option"),
        ("    p2pfl charter shows charter.toml", "there is no command shows"),
        ("See `p2pfl export --passports`.", "No such option"),
        ("```sh\np2pfl export\n```", "Missing argument"),
    ],
)
def test_a_wrong_command_is_found(page, refusal):
    ((line, is_whole),) = commands_in(page)
    assert refusal in refusal_of(line, is_whole)
