"""`--read` takes names and codes as people and p2pfl's own advice write them."""

import pytest

from p2pfl.tables.read_options import NO_OPTIONS, setting, with_answers


@pytest.mark.parametrize("name", ["age", "a.b", "sex (1=male)", 'the "real" age', "in\\out", "年龄"])
def test_an_advised_setting_names_its_column(name):
    assert list(with_answers(NO_OPTIONS, [setting(name, "kind", '"category"')]).columns) == [name]


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("250.10", ("250.10",)),
        ("[250.1, 250.10]", ("250.1", "250.10")),
        ('["not known", a=b]', ("not known", "a=b")),
        ('[5", 6"]', ('5"', '6"')),
    ],
)
def test_values_stay_as_written(text, values):
    assert with_answers(NO_OPTIONS, [f"columns.code.values={text}"]).of("code").values == values
