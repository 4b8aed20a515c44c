"""DP studies read with the training's reader: the same grammar, and no row changes how another is read."""

import datetime
import math
import random

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import xlsxwriter

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import TableTerms
from p2pfl.studies import Describe, rehearse
from p2pfl.studies.noisy.files import read_noisy, verify_header
from p2pfl.studies.rows import NUMBER, category
from p2pfl.tables.answers import DP_LEAD
from p2pfl.tables.guess import guess_answers
from p2pfl.tables.persons import NO_KEY
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions, options_of
from p2pfl.tables.reader import read_columns
from p2pfl.tables.translate import encode_rows

NAN = math.nan
HEADER = b"id;sex;amount;day;remark\n"
BODY = "1;männlich;1.250;2020-01-01;a\n2;WEIBLICH;0;03/11/2020;\n3;;-2e3;NA;c\n".encode()
DERIVED = {"l": "log(amount)", "gap": "is.na(remark)", "alias": "sex", "t": "as.character(amount * 0)"}
MISLEADING = [
    b"9;m;1;2020-01-01;Gr\xfc\xdfe", b"9;m;7,5;2020-01-01;", b"9;m;1.234,50;;", b"9;m;1;25/11/2020;",
    b"9;m;unknown?;;", b'9;m;1;;"open', b'";";";";"', b"9,m,1,,,,,,,,", b"9;m;1;;;;", b"total;;1;;", HEADER.strip(),
    b"\xff\xfe9;\0;1e999;0000-00-00;\0", b"9;m;-0;;", b"9;m;12%;;", b"9;m;" + b"9" * 5000 + b";;",
    b'9;m;1;;"' + b"x" * 200_000 + b'"', "9;m;\u0663;\u0662020-1-1;\u2028".encode(), b"9;m\r1;;",
]  # fmt: skip
SEX = category(["männlich", "weiblich"])
SCHEMA = {"sex": SEX, "alias": SEX, "t": category(["0"])} | dict.fromkeys(["amount", "day", "l", "gap"], NUMBER)
X = {"x": NUMBER}


@pytest.fixture
def path(tmp_path):
    return tmp_path / "t.csv"


def read(path, schema=X, person=None, **reading):
    return read_noisy(Describe(columns=[*schema], epsilon=1), path, schema, options_of({"reading": reading}), person)


def studied(path, schema=X, **reading):
    return np.array([column.values for column in read(path, schema, **reading).rows.values()]).T


def trained(path, inputs, target, **reading):
    terms = TableTerms.model_validate({"target": target, "columns": inputs})
    table = encode_rows(path, terms, ReadOptions(**reading))
    return np.c_[table.inputs, table.targets]


def number(low, high):
    return {"kind": "number", "low": float(low), "high": float(high), "missing": "zero"}


def test_cells_are_read_by_themselves(path):
    path.write_bytes(HEADER + BODY)
    expected = [[0, 0, 0, 1.25, 2020, math.log(1.25), 0], [1, 1, 0, 0, NAN, NAN, 1], [NAN, NAN, 0, -2000, NAN, NAN, 0]]
    np.testing.assert_allclose(studied(path, SCHEMA, derive=DERIVED, decimal="."), expected)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 24))])
def test_under_dp_a_table_is_read_as_its_parts_are(path, seed):
    draw = random.Random(seed)  # noqa: S311
    cells = [cell for line in (*BODY.splitlines(), *MISLEADING) for cell in line.split(b";") if len(cell) < 20]
    cells += [cell.encode() for cell in SPELLINGS]
    lines = [b";".join([b"1", *draw.choices(cells, k=4)]) for _ in range(40)] + MISLEADING + BODY.splitlines()
    draw.shuffle(lines)
    path.write_bytes(
        HEADER + BODY + [b"", "1;m;1,5 €;25/11/2020;\n".encode(), b"1;m;1.5%;11/25/2020;\n"][seed % 3] * 20
    )
    reading = {"derive": DERIVED, "kept": {str(path): guess_answers(path, NO_OPTIONS, DP_LEAD)}}
    inputs = {"amount": number(-5000, 5000), "day": number(2000, 2030), "l": number(0, 9), "sex": SEX}

    def both(lines):
        path.write_bytes(HEADER + b"\n".join(lines) + b"\n")
        return studied(path, SCHEMA, **reading), trained(
            path, inputs, {"column": "id", "classes": ["1", "9"]}, **reading
        )

    size = 16 if seed < 2 else 1
    parts = [both(lines[start : start + size]) for start in range(0, len(lines), size)]
    for whole, of_parts in zip(both(lines), zip(*parts, strict=True), strict=True):
        assert len(whole) > 20
        np.testing.assert_array_equal(whole, np.concatenate(of_parts))


SPELLINGS = {
    "12": 12, "-1,5": -1.5, "2.5": 2.5, ",5": 0.5, "1,5e3": 1500, "1.250": 1250, "1,250": 1.25, "1.234,5": 1234.5,
    "1,234.5": 1234.5, "1 200,50": 1200.5, "1\xa0200,5": 1200.5, "1\u202f200": 1200, "1'234.5": 1234.5, "+7": 7,
    "(5)": -5, "5-": -5, "5,-": 5, "\u22123": -3, "\uff11\uff12": 12, "5 €": 5, "EUR 6": 6, " 8 ": 8, "n/a": NAN,
}  # fmt: skip


def test_all_paths_know_the_same_spellings(path):
    path.write_text("x;y\n" + "".join(f"{cell};a\n" for cell in SPELLINGS), "utf-8")
    reading = {"columns": {"x": {"decimal": ",", "currency": "EUR"}}}
    scaled, is_missing, _ = trained(
        path, {"x": number(-2048, 2048)}, {"column": "y", "classes": ["a", "b"]}, **reading
    ).T
    values = {
        "training": np.where(is_missing, NAN, 2048 * scaled),
        "DP study": studied(path, **reading)[:, 0],
        "DP study without a guess": studied(path, guess=False, **reading)[:, 0],
        "exact study, vertical job": read_columns(path, ["x"], ReadOptions(**reading)).numbers("x").values,
        "scoring": read_columns(path, ["x"], ReadOptions(**reading), every_row=True).numbers("x").values,
    }
    for name, numbers in values.items():
        np.testing.assert_allclose(numbers, [*SPELLINGS.values()], atol=1e-3, err_msg=name)


@pytest.mark.parametrize(
    ("cell", "proof", "rival", "value"),
    [
        ("45,120", "1,250,000", "1,5", 45120),
        ("07/02/2024", "07/13/2024", "13/07/2024", 2024.5),
        ("5 €", "6 €", "6 $", 5),
    ],
)
def test_a_guess_needs_a_lead_of_20_rows(path, cell, proof, rival, value):
    proofs = [proof] * (19 if "€" in cell else 20)  # An amount proves its own currency.
    for more, expected in (([], value), ([rival], NAN)):
        path.write_text("x;y\n" + "".join(f"{each};a\n" for each in (cell, *proofs, *more)), "utf-8")
        rows, _, notes = read(path)
        np.testing.assert_equal(rows["x"].values[0], expected)
        assert any(note.is_warning for note in notes) == bool(more)


@pytest.mark.parametrize(
    ("row", "odd"),
    [(b"%d,a,", b"1,a,b"), (b'"%d",1,a', b'"7",1,a'), (b'"%d",1,a', b"r,1,a"), ("%d,Köln".encode(), b"1,K\xf6ln")],
    ids=["spare separator", "equal row names", "unquoted row name", "code page"],
)
def test_one_row_decides_no_layout(path, row, odd):
    guesses = []
    for more in ([], [odd]):
        path.write_bytes(b"\n".join([b'"x","y"', *more, *(row % at for at in range(50))]))
        guesses.append(guess_answers(path, NO_OPTIONS, DP_LEAD))
    assert guesses[0] == guesses[1]


@pytest.mark.parametrize(("delimiter", "value"), [(",", 1.234), (";", NAN)])
def test_between_commas_an_unproven_point_is_the_decimal_mark(path, delimiter, value):
    path.write_text('x|y\n1.234|a\n"45,120"|a\n'.replace("|", delimiter))
    rows, _, notes = read(path, X | {"twice": NUMBER}, derive={"twice": "2 * x"})
    np.testing.assert_equal([column.values for column in rows.values()], [[value, NAN], [2 * value, NAN]])
    assert any(note.is_warning and "with a decimal point" in note for note in notes) == (delimiter == ",")


@pytest.mark.parametrize(("cell", "is_told"), [("1,250", True), ("1,25", False)])
def test_cells_that_contradict_a_deciding_decimal_mark_give_a_warning(path, cell, is_told):
    path.write_text(f"x\ty\n0,987\ta\n{cell}\ta\n")
    assert any(note.is_warning and note.setting == "decimal" for note in read(path, guess=False).notes) == is_told


def test_odd_codes_and_empty_columns_give_warnings_as_without_noise(path):
    path.write_text("x,y\n" + "".join(f"{pulse},\n" for pulse in (*range(60, 90), 999, 999)))
    notes = read(path, X | {"y": NUMBER}).notes
    assert [(note.kind, note.columns) for note in notes] == [("code", ("x",)), ("unreadable", ("y",))]


@pytest.mark.parametrize(
    ("expression", "missing", "is_told"),
    [("x / 9", [], True), ("x / 9", ["999"], False), ("ifelse(x == 999, NA, x / 9)", [], False)],
)
def test_a_conversion_hides_no_code(path, expression, missing, is_told):
    path.write_text("x,y\n" + "".join(f"{pulse},a\n" for pulse in (*range(60, 90), 999, 999)))
    reading = {"derive": {"x": expression}, "columns": {"x": {"missing": missing}}}
    for notes in (read(path, **reading).notes, read_columns(path, ["x"], ReadOptions(**reading)).notes):
        assert any(note.kind == "code" for note in notes) == is_told


def test_a_dry_run_reads_a_german_export_and_says_how(tmp_path):
    paths = [tmp_path / f"{name}.csv" for name in "abc"]
    for each in paths:
        each.write_text("x;rate\n" + "".join(f"{50 + at % 11}.000;3,5\n" for at in range(1100)) + "much;1\n")
    answer = rehearse(Describe(columns=["x"], epsilon=8), paths)
    table = next(each for each in answer.tables if "mean" in each.columns)
    assert table.rows[0][list(table.columns).index("mean")] == pytest.approx(55_000, abs=3000)
    assert any("decimal mark: ','" in note for note in answer.notes)
    assert "row 1101" in answer.warnings[0]


@pytest.mark.parametrize(
    ("cell", "reading", "value"),
    [
        ("1,250", {}, NAN), ("1,250", {"decimal": "."}, 1250), ("1_000", {}, NAN), ("inf", {}, NAN),
        ("12 %", {"notation": "fraction"}, 0.12), ("12%", {}, NAN), ("<0.2", {"limits": "half"}, 0.1),
        ("-99.0", {"missing": ["-99"]}, NAN), ("1900-01-01", {"missing": ["1900-01-01"]}, NAN), (" TRUE ", {}, 1),
        ("01/01/2020", {"dates": "day-first"}, 2020), ("20200101", {"notation": "date"}, 2020),
    ],
)  # fmt: skip
def test_without_a_guess_only_the_members_reading_decides_an_open_cell(path, cell, reading, value):
    path.write_text(f"a;x\n1;{cell}\n")
    np.testing.assert_allclose(studied(path, guess=False, columns={"x": reading}), [[value]])


def test_ids_are_equal_as_trimmed_text_and_damaged_ones_name_nobody(path):
    path.write_bytes(b'id,x\n7,1\n" 7 ",1\n07,1\n,1\nNULL,1\nM\xfcller,1\nM\xf6ller,1\n' + b"7" * 2000 + b",1\n")
    _, (first, padded, other, *nobody), notes = read(path, person="id", guess=False)
    assert NO_KEY != first == padded != other
    assert nobody == [NO_KEY] * 5
    assert "no id in 5 rows" in notes[-1]


@pytest.mark.parametrize("rows", [0, 2])
def test_parquet_is_read_by_its_types(path, rows):
    columns = {
        "x": [1.5, math.inf],
        "day": [datetime.date(2020, 1, 1), None],
        "flag": [True, None],
        "text": pa.array([b"2", b"\xff"]).view(pa.string()),
        "kind": pa.array(["3", None]).dictionary_encode(),
        "code": ["1.0", "99.0"],
    }
    pq.write_table(pa.table(columns).slice(0, rows), path)
    schema = dict.fromkeys(columns, NUMBER) | {"code": category(["0", "1"])}
    values = studied(path, schema, decimal=",", line_breaks=True, columns={"code": {"missing": ["99"]}})
    np.testing.assert_array_equal(values, np.array([[1.5, 2020, 1, 2, 3, 1], [NAN] * 6])[:rows])


@pytest.mark.parametrize(
    ("content", "reading", "message"),
    [
        (b'{"x": 1}\n', {}, "only CSV and Parquet"), (b"", {}, "no column 'x'"), (b"x,x\n", {}, "occurs twice"),
        (b"x\n1\n", {"skip": [1]}, "cannot skip rows"), (b"x\n", {"encoding": "none"}, "no encoding"),
        (b"a\n", {"derive": {"x": "'b' + a"}}, "text where it needs a number"),
        (b"x\n", {"line_breaks": True}, "line breaks"), (b"x\n", {"quotes": True}, "line breaks"),
    ],
)  # fmt: skip
def test_the_header_and_the_settings_decide_each_refusal(path, content, reading, message):
    path.write_bytes(content)
    with pytest.raises(InvalidConfig, match=message):
        verify_header(path, ["x"], ReadOptions(guess=False, **reading))


def test_guessed_line_breaks_totals_and_merged_cells_are_ignored_with_a_warning(path):
    path.write_text('a,b,x\nc,d,1\nc,"two\nlines",2\nc,d,3\nTotal,,6\n')
    rows, _, notes = read(path)
    assert rows["x"].values.tolist() == [1, 3, 6]
    assert ("line breaks" in notes[0], "totals" in notes[1]) == (True, True)
    with xlsxwriter.Workbook(path) as book:
        sheet = book.add_worksheet()
        sheet.write_column(0, 0, ["a", 1, 2])
        sheet.write(0, 1, "x")
        sheet.merge_range(1, 1, 2, 1, 5)
    rows, _, notes = read(path)
    np.testing.assert_equal(rows["x"].values, [5, NAN])
    assert "merged" in notes[0]


@pytest.mark.timeout(20)
@pytest.mark.parametrize("cell", ["9" * 300_000 + "x", "a" + "\u0301" * 200_000 + "\u0316" * 200_000], ids=[1, 2])
def test_no_cell_holds_up_a_job(path, cell):
    """In quadratic time, each would take many minutes."""
    path.write_text(f"a,x\n1,{cell}\n", "utf-8")
    assert studied(path, {"x": category(["no", "yes"])}).tolist() == [[2]]
    np.testing.assert_equal(studied(path), [[NAN]])
