"""Every link between the pages leads to a file of the repository and, where it names one, to a heading in it."""

import re
from pathlib import Path

import pytest

from tests.docs.handbook import without_blocks
from tests.docs.pages import anchors_of

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
OTHERS = [ROOT / "tests/README.md", ROOT / "examples/four-banks/README.md"]


@pytest.mark.parametrize("page", PAGES + OTHERS, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page: Path) -> None:
    text = without_blocks(page.read_text("utf-8"))
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        if re.match(r"[a-z]+:", target):
            continue
        name, _, anchor = target.partition("#")
        file = (page.parent / name) if name else page
        assert file.exists(), f"{page.name}: {target}"
        if anchor:
            assert anchor in anchors_of(file.read_text("utf-8")), f"{page.name}: {target}"


def test_every_page_of_the_documents_can_be_reached_from_the_readme() -> None:
    seen, waiting = set[Path](), [ROOT / "README.md"]
    while waiting:
        page = waiting.pop()
        if page in seen:
            continue
        seen.add(page)
        links = re.findall(r"\]\(([^)#\s]+\.md)", page.read_text("utf-8"))
        waiting += [(page.parent / link).resolve() for link in links if ":" not in link]
    assert seen >= {page for page in PAGES if page.parent != ROOT}


def test_pages_that_the_source_names_exist() -> None:
    named = {
        (path.name, name)
        for path in (ROOT / "p2pfl").rglob("*.py")
        for name in re.findall(r"(?:\bdocs/|\bpage\(['\"])([\w/.-]+\.md)", path.read_text("utf-8"))
    }
    assert named
    assert {(source, name) for source, name in named if not (ROOT / "docs" / name).exists()} == set()
