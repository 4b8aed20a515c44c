"""A data scientist who follows the page on tables from top to bottom: every command in it works."""

from pathlib import Path

import pytest

from tests.docs.pages import follow
from tests.docs.session import text_of


@pytest.mark.long
@pytest.mark.timeout(900)
def test_all_examples_of_the_page_run(tmp_path: Path) -> None:
    with_other_members = text_of("tables.md#Train in a consortium")  # test_handbook.py runs that section
    follow(text_of("tables.md").replace(with_other_members, ""), tmp_path)
    for name in ("federation/charter.toml", "model.safetensors", "mine.csv", "mine.onnx", "scores.xlsx", "model.onnx"):
        assert (tmp_path / name).exists()
