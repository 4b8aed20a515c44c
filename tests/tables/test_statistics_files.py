"""Files of Stata, SPSS and SAS: their dates, durations, labels and encodings."""

import datetime

import numpy as np
import pandas as pd
import pyreadstat
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms, TableTerms
from p2pfl.tables.guess import guess_answers
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions
from p2pfl.tables.reader import read_columns
from p2pfl.tables.summary import describe_table
from p2pfl.tables.table import read_table
from p2pfl.tables.translate import encode_rows

DAY = datetime.date(2020, 7, 1)
YEAR = 2020 + 182 / 366
DAYS = (DAY - datetime.date(1960, 1, 1)).days
SPSS_SECONDS = (DAY - datetime.date(1582, 10, 14)).days * 86_400
WRITERS = {"dta": pyreadstat.write_dta, "sav": pyreadstat.write_sav, "xpt": pyreadstat.write_xport}
JOBS = {1: "clerk", 2: "farmer"}
ANY = ColumnTerms(kind="number", low=-1e9, high=1e9, missing="zero")


def written(tmp_path, ending, columns, **options):
    path = tmp_path / f"a.{ending}"
    WRITERS[ending](pd.DataFrame(columns), str(path), **options)
    return path


def old_stata(tmp_path, word, encoding, version):
    """Write a file with one word as a cell and as a label, in an encoding that the file does not name."""
    data = word.encode(encoding)
    place = "Q" * len(data)
    labels = {"code": {1: place}}
    path = written(tmp_path, "dta", {"town": [place], "code": [1]}, version=version, variable_value_labels=labels)
    path.write_bytes(path.read_bytes().replace(place.encode(), data))
    return path


@pytest.mark.parametrize(
    ("ending", "stored", "forms", "expected"),
    [
        ("dta", DAYS, ["%td", "%tdDD/NN/CCYY", "%tdnn/dd/CCYY", "%-tdMonth_dd,_CCYY", "%dD_m_Y"], YEAR),
        ("dta", DAYS * 86_400_000 + 5, ["%tc", "%tC", "%tcCCYY-NN-DD_HH:MM:SS", "%tcMon_dd_hh:MM_am"], YEAR),
        ("dta", 60 * 12 + 6, ["%tm", "%tmCCYY!mNN"], YEAR),
        ("dta", 60 * 4 + 2, ["%tq"], YEAR),
        ("dta", 60 * 2 + 1, ["%th"], YEAR),
        ("dta", 60 * 52 + 26, ["%tw"], YEAR),
        ("dta", 2020, ["%ty", "%tg", "%9.0g"], 2020),
        ("dta", 108_000_000, ["%tcHH:MM:SS", "%tcHH:MM", "%tchh:MM_am"], 108_000),
        ("dta", DAYS * 86_400_000 + 5000, ["%tcHH:MM:SS"], 5),
        ("sav", SPSS_SECONDS, ["DATE11", "EDATE10", "MOYR8", "QYR8", "WKYR10", "DATETIME23.2", "YMDHMS19"], YEAR),
        ("sav", 108_000, ["TIME8", "DTIME11", "TIME11.2", "F8.2"], 108_000),
        (
            "xpt",
            DAYS,
            ["DATE11.", "MONYY7.", "WORDDATE18.", "NLDATE20.", "YYMMDDN8.", "YYQ6.", "EURDFDD8.", "YEAR4."],
            YEAR,
        ),
        ("xpt", DAYS * 86_400, ["DATETIME20.", "DTDATE9.", "E8601DT19.", "NLDATM30."], YEAR),
        ("xpt", 108_000, ["TIME8.", "HHMM5.", "MMSS8.", "BEST12.", "DOLLAR9.2"], 108_000),
    ],
)
def test_a_format_tells_the_unit_however_it_shows_it(tmp_path, ending, stored, forms, expected):
    formats = {f"x{place}": form for place, form in enumerate(forms)}
    path = written(tmp_path, ending, {name: [float(stored)] for name in formats}, variable_format=formats)
    columns = read_columns(path)
    assert {form: columns.numbers(name).values[0] for name, form in formats.items()} == dict.fromkeys(forms, expected)


def test_a_date_beyond_9999_is_a_fault_of_its_cell(tmp_path):
    path = written(tmp_path, "dta", {"born": [DAYS, 1e8, DAYS], "x": [1, 2, 3]}, variable_format={"born": "%td"})
    assert read_table(path, {"x": ANY})["x"].values.tolist() == [1, 2, 3]
    with pytest.raises(InvalidConfig, match="column 'born': not a number in row 2"):
        read_table(path, {"born": ANY.model_copy(update={"notation": "date"})})


@pytest.mark.parametrize("ending", ["dta", "sav"])
def test_a_code_without_a_label_changes_no_other_row(tmp_path, ending):
    path = written(tmp_path, ending, {"job": [1] * 20 + [2] * 20 + [9]}, variable_value_labels={"job": JOBS})
    assert describe_table(path).summary.columns["job"].values == ("clerk", "farmer")
    for values in (("clerk", "farmer"), ("1", "2")):
        table = read_table(path, {"job": ColumnTerms(kind="category", values=values, other=True)}, every_row=True)
        assert table["job"].values[[0, 20, 40]].tolist() == [0, 1, 2]


def test_an_empty_text_keeps_the_labels_of_the_others(tmp_path):
    labels = {"sex": {"1": "male", "2": "female"}}
    path = written(tmp_path, "sav", {"sex": ["1", "", "2"], "x": [1, 2, 3]}, variable_value_labels=labels)
    assert read_columns(path).text("sex").values == ("male", "", "female")


def test_numbers_stay_numbers_if_a_few_have_labels(tmp_path):
    labels = {"income": {0: "none"}, "agree": {1: "not at all", 5: "fully"}, "smokes": {1: "yes", 2: "no"}}
    columns = {"income": [0] * 85 + list(range(100, 1600, 100)), "agree": [1, 2, 3, 4, 5] * 20, "smokes": [1, 2] * 50}
    path = written(tmp_path, "sav", columns, variable_value_labels=labels)
    assert [each.kind for each in describe_table(path).summary.columns.values()] == ["number", "number", "category"]
    flag = ColumnTerms(kind="number", low=0.0, high=1.0)
    table = read_table(path, {"agree": ANY, "smokes": flag}).take(np.arange(2))
    assert (table["agree"].values.tolist(), table["smokes"].values.tolist()) == ([1, 2], [1, 0])


@pytest.mark.parametrize("version", [12, 13])
@pytest.mark.parametrize(
    ("word", "encoding", "named"),
    [
        ("北京", "gbk", "gbk"),
        ("北京", "utf-8", None),
        ("Москва", "cp1251", "cp1251"),
        ("Köln", "utf-8", "utf-16"),
    ],
)
def test_an_old_file_of_stata_is_read_in_the_named_encoding(tmp_path, version, word, encoding, named):
    columns = read_columns(old_stata(tmp_path, word, encoding, version), None, ReadOptions(encoding=named))
    assert columns.text("town").values == columns.text("code").values == (word,)


@pytest.mark.parametrize(("encoding", "named"), [("cp1252", None), ("utf-8", "cp1252")])
def test_an_old_file_of_stata_in_another_encoding_is_refused(tmp_path, encoding, named):
    with pytest.raises(InvalidConfig, match="encoding"):
        read_columns(old_stata(tmp_path, "Köln", encoding, 13), None, ReadOptions(encoding=named))


@pytest.mark.parametrize("ending", ["dta", "sav"])
def test_names_and_long_texts_beyond_ascii_are_read(tmp_path, ending):
    path = written(tmp_path, ending, {"größe_der_wohnung": ["北京" * 60], "x": [1]})
    assert read_columns(path).text("größe_der_wohnung").values == ("北京" * 60,)


def test_with_kept_answers_no_cell_changes_another(tmp_path):
    terms = TableTerms.model_validate(
        {
            "target": {"column": "job", "classes": ["clerk", "farmer"]},
            "columns": {"town": {"kind": "category", "values": ["Köln"], "other": True}},
        }
    )
    path = written(tmp_path, "dta", {"job": [1, 2], "town": ["Köln"] * 2}, variable_value_labels={"job": JOBS})
    options = ReadOptions(kept={str(path): guess_answers(path, NO_OPTIONS)})
    columns = {"job": [1, 2, 9, 1], "town": ["Köln", "Köln", "Köln", "QQQ"]}
    written(tmp_path, "dta", columns, variable_value_labels={"job": JOBS})
    path.write_bytes(path.read_bytes().replace(b"QQQ", b"\xffQQ"))
    table = encode_rows(path, terms, options)
    assert (table.inputs.tolist(), table.targets.tolist()) == ([[1, 0], [1, 0], [0, 1]], [0, 1, 0])
    with pytest.raises(InvalidConfig, match=r"not in the encoding utf-8; .*reading\.encoding"):
        read_columns(path)
