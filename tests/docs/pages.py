"""Reads the anchors of a page, and runs its blocks."""

import re
import subprocess
import sys
from pathlib import Path

from tests.docs.handbook import blocks_of, without_blocks


def anchors_of(text: str) -> set[str]:
    """Return the anchors that GitHub gives to a page's headings: lower case, no punctuation, hyphens for spaces."""
    headings = re.findall(r"^#+ (.+)$", without_blocks(text), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings}


def follow(text: str, folder: Path) -> None:
    for block in blocks_of(text):
        if block.language == "python":
            name = re.match(r"# (\w+\.py)\n", block.text)
            assert name is not None, f"line {block.line}: no file name"
            (folder / name[1]).write_text(block.text)
        elif block.language == "sh":
            start = f'set -e; python() {{ "{sys.executable}" "$@"; }}; p2pfl() {{ python -m p2pfl "$@"; }}'
            ended = subprocess.run(
                ["/bin/bash", "-c", f"{start}\n{block.text}"], cwd=folder, capture_output=True, text=True, check=False
            )
            assert not ended.returncode, f"{block.text}: {ended.stdout}{ended.stderr}"


def run_recipe(heading: str, **names: object) -> None:
    """Run the first block below a heading of the page on frameworks, with these variables."""
    page = (Path(__file__).parents[2] / "docs/frameworks.md").read_text()
    block, *_ = blocks_of(page.partition(f"\n## {heading}\n")[2])
    exec(block.text, names)  # noqa: S102
