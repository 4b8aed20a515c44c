"""The pages about the code name files that exist."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGES = (
    "../../CONTRIBUTING.md",
    "../benchmarks.md",
    "../benchmarks-addons.md",
    "architecture.md",
    "networking.md",
    "protocol.md",
    "simulator.md",
)
FOLDERS = ("benchmarks", "p2pfl", "tests", "tools")


@pytest.fixture(scope="module")
def files() -> list[Path]:
    return [path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")]


@pytest.mark.parametrize("page", PAGES)
def test_files_that_a_page_names_exist(page: str, files: list[Path]) -> None:
    named = set(re.findall(r"`([\w/]+\.py)`", (ROOT / "docs/design" / page).read_text("utf-8")))
    assert named
    assert {name for name in named if not any(path.as_posix().endswith(f"/{name}") for path in files)} == set()
