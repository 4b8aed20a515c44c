"""A data scientist who follows docs/tables.md and tasks.md: every command and every Python file in them works."""

import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from p2pfl.demo.launcher import free_ports
from tests.docs.handbook import blocks_of

DOCS = Path(__file__).resolve().parents[2] / "docs"
PAGE = "".join((DOCS / name).read_text("utf-8") for name in ("tables.md", "tasks.md"))


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_all_examples_of_the_page_run(tmp_path: Path) -> None:
    draw_leaves(tmp_path / "leaves")
    ports = " ".join(map(str, free_ports(3)))
    for block in blocks_of(PAGE):
        if block.language == "python":
            name = re.match(r"# (\w+\.py)\n", block.text)
            assert name is not None, f"line {block.line}: no file name"
            (tmp_path / name[1]).write_text(block.text)
        elif block.language == "sh":
            commands = block.text.replace("401$i", "${ports[$i]}")
            start = (
                f'set -e; ports=({ports}); python() {{ "{sys.executable}" "$@"; }}; p2pfl() {{ python -m p2pfl "$@"; }}'
            )
            ended = subprocess.run(
                ["/bin/bash", "-c", f"{start}\n{commands}"], cwd=tmp_path, capture_output=True, text=True, check=False
            )
            assert not ended.returncode, f"line {block.line}: {ended.stdout}{ended.stderr}"
    subprocess.run([sys.executable, "load.py"], cwd=tmp_path, check=True)
    assert (tmp_path / "labels.csv").read_text().startswith("label,p(setosa),p(versicolor),p(virginica)\n")


def draw_leaves(folder: Path) -> None:
    """Write six pictures of each class, one color for each."""
    image = pytest.importorskip("PIL.Image")
    for number, name in enumerate(("birch", "lime", "oak")):
        (folder / name).mkdir(parents=True)
        for count in range(6):
            pixels = np.full((70, 80, 3), 40 * count, np.uint8)
            pixels[..., number] = 255
            image.fromarray(pixels).save(folder / name / f"{count}.png")
