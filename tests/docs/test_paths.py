"""The pages about the code name files that exist, and give their lengths as they are."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGES = ("../../CONTRIBUTING.md", "architecture.md", "benchmarks.md", "networking.md", "protocol.md")
FOLDERS = ("benchmarks", "p2pfl", "tests")
TOLERANCE = 0.1
"""How far a file's length may be from the one that a page gives, as a part of it: small changes need no new page."""


@pytest.fixture(scope="module")
def files() -> list[Path]:
    return [path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")]


@pytest.mark.parametrize("page", PAGES)
def test_files_that_a_page_names_exist(page: str, files: list[Path]) -> None:
    named = set(re.findall(r"`([\w/]+\.py)`", (ROOT / "docs/design" / page).read_text("utf-8")))
    assert named
    assert {name for name in named if not any(path.as_posix().endswith(f"/{name}") for path in files)} == set()


def test_the_files_for_a_cryptographer_are_as_long_as_the_page_says() -> None:
    text = (ROOT / "docs" / "design/architecture.md").read_text("utf-8")
    said = re.search(r"about ([\d,]+) lines together\.\n\n(.*?)\n\n", text, re.DOTALL)
    assert said is not None
    names = re.findall(r"^\| `([\w/]+\.py)`", said[2], re.MULTILINE)
    lengths = [len((ROOT / "p2pfl/gossip/round" / name).read_text("utf-8").splitlines()) for name in names]
    assert sum(lengths) == pytest.approx(int(said[1].replace(",", "")), rel=TOLERANCE)
