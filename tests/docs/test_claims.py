"""Every test that tests/README.md names for a claim exists."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
CLAIMS = (ROOT / "tests/README.md").read_text("utf-8").split("## Claims and their tests")[1]
NAMED = re.findall(r"`([\w/]+\.py)(?:::(\w+))?`", CLAIMS)


def test_many_are_named() -> None:
    assert len(NAMED) > 40


@pytest.mark.parametrize(("file", "test"), NAMED)
def test_what_a_claim_names_exists(file: str, test: str) -> None:
    text = (ROOT / "tests" / file).read_text("utf-8")
    assert not test or re.search(rf"^(async )?def {test}\(", text, re.MULTILINE)
