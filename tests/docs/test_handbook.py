"""The commands of the operator's guide and of the README work, and translations have the same commands."""

import re
from itertools import chain
from pathlib import Path

import pytest

from p2pfl.demo.credit_tables import write_credits
from tests.docs.handbook import MEMBERS, WAYS, Federation, blocks_of, free_ports, outline_of, start_script

ROOT = Path(__file__).resolve().parents[2]
README = ROOT / "README.md"
HANDBOOK = ROOT / "docs" / "setup.md"
NOT_RUN = {
    "console": "installs, or needs systemd, a firewall or other rights",
    "text": "what a command prints",
    "toml": "a part of a file of settings",
}
"""Languages of blocks that no test runs, and why."""

TRANSLATED = {
    HANDBOOK: ROOT / "docs" / "setup.zh.md",
    README: ROOT / "README.zh.md",
}


def tables(federation: Federation) -> None:
    """Give each organization the table that the guide expects."""
    for member, table in zip(
        federation.members,
        write_credits(federation.members[0].folder.parent / "made", len(MEMBERS), 0.5, 0).banks,
        strict=True,
    ):
        table.rename(member.folder / "credits.csv")


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_four_organizations_follow_the_handbook(tmp_path: Path) -> None:
    federation = Federation(tmp_path)
    tables(federation)
    for block in blocks_of(HANDBOOK.read_text("utf-8")):
        if block.language == "sh":
            federation.run(block)
    assert len(federation.peers) == len(MEMBERS)
    for name, printed in federation.peers.items():
        assert "version 2 is in force, with bank-a, bank-b, bank-c, bank-d" in printed, name


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_three_members_follow_the_readme(tmp_path: Path) -> None:
    (block,) = (block for block in blocks_of(README.read_text("utf-8")) if block.language == "sh")
    ports = f"ports=(0 {' '.join(map(str, free_ports(3)))})\n"
    printed = start_script(ports + block.text.replace("400$i", "${ports[$i]}"), tmp_path).communicate()[0]
    assert "bank-1: done after 21 rounds, models agree" in printed
    assert "bank-1's model on 360 held-out examples" in printed


def test_each_block_of_the_handbook_is_run_or_says_by_its_language_why_not() -> None:
    for block in blocks_of(HANDBOOK.read_text("utf-8")):
        assert block.way in WAYS if block.language == "sh" else block.language in NOT_RUN, f"line {block.line}"


def test_messages_in_the_table_of_faults_are_what_the_program_says() -> None:
    code = "\n".join(path.read_text("utf-8") for path in (ROOT / "p2pfl").rglob("*.py"))
    code = re.sub(r'"\s*\n\s*f?"', "", code)
    table = HANDBOOK.read_text("utf-8").partition("## Troubleshooting")[2].partition("\n## ")[0]
    table += (
        (ROOT / "docs" / "reference/json.md").read_text("utf-8").split("### Common findings")[1].partition("\n## ")[0]
    )
    for row in re.findall(r"^\| (`.*?) \|", table, re.MULTILINE):
        for message in re.findall(r"`(.*?)`", row):
            # Compare the parts between names of checks, numbers, paths, members and messages of the operating system.
            message = re.sub(r"^(FAIL|warn) \w+", "", message).removeprefix(" of bank-b")  # noqa: PLW2901
            parts = re.split(r"…|\d+|; |: |Connection refused|No space left on device", message)
            for part in parts:
                assert part.strip() in code, f"{message}: {part!r}"


@pytest.mark.parametrize("page", TRANSLATED, ids=lambda page: page.name)
def test_a_translation_has_the_same_commands_and_the_same_outline(page: Path) -> None:
    english, chinese = page.read_text("utf-8"), TRANSLATED[page].read_text("utf-8")
    assert outline_of(chinese) == outline_of(english)
    assert commands_of(chinese) == commands_of(english)


def commands_of(page: str) -> list[str]:
    """Return a page's commands in order, without the comments after them."""
    fenced = [block.text.splitlines() for block in blocks_of(page) if block.language in ("sh", "console")]
    indented = [line.strip() for line in page.splitlines() if line.startswith("    make ")]
    return [line.partition("  #")[0].rstrip() for line in [*chain(*fenced), *indented]]
