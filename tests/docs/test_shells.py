"""Pasted into zsh, the shell of a Mac, the manual's commands mean what they mean in bash."""

import re

import pytest

from tests.docs.handbook import blocks_of, without_blocks
from tests.docs.session import ROOT, ZSH, run_in_one_shell, text_of

# With these, the first commands only print their arguments.
STAND_INS = "".join(f"""{name}() {{ printf '<%s>' {name} "$@"; }}\n""" for name in ("make", "p2pfl", "python"))


def commands_of(text: str) -> list[str]:
    indented = re.findall(r"(?m)^ {4,}((?:p2pfl|python|pip|make|docker|git|export) .*\n)", without_blocks(text))
    return [*indented, *(block.text for block in blocks_of(text) if block.language in ("sh", "bash", "console"))]


def test_no_page_has_a_comment_behind_a_command_or_lists_jobs_in_a_subshell():
    pages = [
        page for pattern in ("*.md", "*/README.md", "docs/**/*.md", "examples/*/*.md") for page in ROOT.glob(pattern)
    ]
    lines = [(page.name, line) for page in pages for line in "".join(commands_of(page.read_text("utf-8"))).splitlines()]
    assert [(name, line) for name, line in lines if re.search(r"\S +# |\$\(jobs\b", line)] == []


@pytest.mark.skipif(ZSH is None, reason="zsh is not installed")
@pytest.mark.parametrize("page", ["../README.md", "../README.zh.md"])
def test_the_readmes_commands_get_the_same_arguments_in_both_shells(page, tmp_path_factory):
    blocks = [STAND_INS, *commands_of(text_of(page)), "make # comment\n"]
    *in_bash, _ = run_in_one_shell(blocks, tmp_path_factory.mktemp("bash"))
    *in_zsh, commented = run_in_one_shell(blocks, tmp_path_factory.mktemp("zsh"), zsh=ZSH)
    assert commented == "<make><#><comment>", "the shell is interactive"
    assert "<make><demo>" in in_zsh
    assert in_zsh == in_bash
