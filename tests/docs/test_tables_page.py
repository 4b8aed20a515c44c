"""A data scientist who follows the pages on tables from top to bottom: every command in them works."""

from pathlib import Path

import pytest

from tests.docs.pages import follow

DOCS = Path(__file__).resolve().parents[2] / "docs"


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("page", "results"), [("tables.md", ["federation/charter.toml"]), ("use-a-model.md", ["scores.xlsx", "model.onnx"])]
)
def test_all_examples_of_the_page_run(page: str, results: list[str], tmp_path: Path) -> None:
    follow((DOCS / page).read_text("utf-8"), tmp_path)
    assert all((tmp_path / name).exists() for name in results)
