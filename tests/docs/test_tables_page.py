"""A data scientist who follows docs/tables.md from top to bottom: every command in it works."""

from pathlib import Path

import pytest

from p2pfl.demo.launcher import free_ports
from tests.docs.test_models_page import follow

PAGE = (Path(__file__).resolve().parents[2] / "docs" / "tables.md").read_text("utf-8")


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_all_examples_of_the_page_run(tmp_path: Path) -> None:
    ports = " ".join(map(str, free_ports(3)))
    follow(PAGE.replace("401$i", f"$(echo {ports} | cut -d' ' -f$((i + 1)))"), tmp_path)
    assert (tmp_path / "scores.xlsx").exists()
    assert (tmp_path / "model.onnx").exists()
