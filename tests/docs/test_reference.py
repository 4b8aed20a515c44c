"""The generated pages of docs/reference are up to date, and explain every setting."""

import re

import pytest

from tests.docs.reference import FOLDER, PAGES, page, settings


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_up_to_date(name):
    assert (FOLDER / name).read_text("utf-8") == page(name), "run: python -m tests.docs.reference"


def test_every_setting_has_a_meaning():
    assert [row for row in settings() if re.fullmatch(r"\| `.*\|  \|", row)] == [], "add it under Attributes:"
