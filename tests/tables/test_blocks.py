"""Blocks, batches and shortcuts change only how fast a table is read, and in how much memory."""

import csv
import random
from itertools import product

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables import guess, translate, translate_categories, values
from p2pfl.tables.answers import TextAnswers
from p2pfl.tables.cells.numerals import read_numerals
from p2pfl.tables.cells.plain import plain_numbers
from p2pfl.tables.files import blocks, lines, memory, quotes
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.table import read_table
from p2pfl.tables.tally import Sample
from tests.tables.samples import PLAIN, TERMS, kept_for, written

CELLS = [
    b"a", b"", b'"a"', b'"a', b'a"', b'"a"b', b'"a;b"', b'""', b'"', b"\xfc", b"\xc3\xbc", b"\xa8", b"\x1b$B", b"+AAo-",
    b'"a long text that has a NUL\0"',
]  # fmt: skip


def set_block_bytes(monkeypatch, size):
    monkeypatch.setattr(blocks, "BLOCK_BYTES", size)
    monkeypatch.setattr(lines, "BLOCK_BYTES", size)


def rows_by_number(path, encoding="utf-8", delimiter=";", **answers):
    text = TextAnswers(delimiter=delimiter, **answers)
    read = lines.CsvFile(path, encoding, text, lambda _: [0, 1], trusts_pairs=False).read()
    return {number: list(row.values()) for number, row in zip(read.numbers, read.table.to_pylist(), strict=True)}


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252", "gb18030", "iso2022_jp", "utf-7"])
def test_each_line_has_the_cells_that_python_finds_in_it_alone(tmp_path, monkeypatch, encoding):
    chance = random.Random(0)  # noqa: S311 - test data
    rows = [b";".join(pair) for pair in product(CELLS, repeat=2)]
    path = written(tmp_path, b"x;y\n" + b"".join(row + chance.choice([b"\n", b"\r\n", b"\r", b"\n\n"]) for row in rows))
    alone = [next(csv.reader([row.decode(encoding, "replace").replace("\n", " ")], delimiter=";")) for row in rows]
    for size in (97, 1 << 16):
        set_block_bytes(monkeypatch, size)
        assert rows_by_number(path, encoding) == {at: cells for at, cells in enumerate(alone, 1) if len(cells) == 2}


@pytest.mark.parametrize("size", [1, 5, 1000])
def test_a_cell_may_go_on_in_the_next_block(tmp_path, monkeypatch, size):
    set_block_bytes(monkeypatch, size)
    path = written(tmp_path, 'x§y\r\n1§"a§\n\n""b"\r\n2§"c\n\ufeff3§d'.encode("utf-16"))
    rows = rows_by_number(path, "utf-16", "§", line_breaks=True)
    assert rows == {1: ["1", 'a§\n\n"b'], 2: ["2", "c"], 3: ["3", "d"]}


@pytest.mark.parametrize("above", range(1, 5))
def test_the_limit_of_a_line_does_not_depend_on_its_place(tmp_path, monkeypatch, above):
    set_block_bytes(monkeypatch, 4)
    path = written(tmp_path, "x" * above + "\r\n12345\r\n123456\r\n1\r\n123456")
    assert list(lines.lines_of(path, "utf-8", 5))[1:] == ["12345", None, "1", None]


@pytest.mark.parametrize("mark", [".", ",", None])
def test_a_plain_number_has_the_value_that_the_grammar_gives_it(mark):
    texts = ["".join(parts) for parts in product(["", "-", "0", "1", "234", ".", ","], repeat=3)]
    texts += ["1.234,5", "1,234.5", "1.234.567", "01,234", "1.234e-05", "1,234E+05", "-.5", "9" * 40, " 7 "]
    right = read_numerals(pa.array([text.strip() for text in texts])).values
    together = pa.chunked_array([pa.array(["cut off", *texts], pa.large_string())[1:]])
    for cells in (together, pa.chunked_array([[text] for text in texts])):
        numbers, is_empty = plain_numbers(cells, mark)
        is_read = ~np.isnan(numbers)
        assert is_read.sum() > 60
        assert is_empty.tolist() == [not text for text in texts]
        for each in mark or ".,":
            np.testing.assert_array_equal(numbers[is_read], right[each][is_read])


@pytest.mark.parametrize("name", ["a.csv", "a.parquet"])
def test_batches_give_the_same_rows_notes_and_profiles(tmp_path, monkeypatch, name):
    chance = random.Random(1)  # noqa: S311 - test data
    cells = {
        "premium": ["80", "1250.5", "3000", "700", "", "much", "4500"],
        "region": ["north", "KÖLN", "south", "west", "-", None],
        "lapsed": ["no", "yes", "yes", "perhaps", ""],
    }
    frame = pd.DataFrame({column: chance.choices(each, k=200) for column, each in cells.items()})
    text = frame.to_csv(index=False).replace("\n80,n", "\n# checked\n1,2\n80,n")
    path = written(tmp_path, text if name == "a.csv" else frame.to_parquet(), name)
    options = kept_for(path)
    whole = translate.encode_rows(path, TERMS, options)
    set_block_bytes(monkeypatch, 500)
    monkeypatch.setattr(translate, "BATCH_BYTES", 1000)
    parts = translate.encode_rows(path, TERMS, options)
    assert len(whole.notes) >= 8
    assert (sorted(parts.notes), parts.profiles) == (sorted(whole.notes), whole.profiles)
    monkeypatch.setattr(translate_categories, "MAX_UNLISTED", 1)
    for table in (parts, translate.encode_rows(path, TERMS, options)):
        np.testing.assert_array_equal(table.inputs, whole.inputs)
        np.testing.assert_array_equal(table.targets, whole.targets)


def test_a_sample_is_bounded_and_keeps_the_extremes():
    sample = Sample()
    for batch in np.arange(1000.0).reshape(-1, 10):
        sample.add(batch)
    assert (sample.count, sample.values.tolist()) == (1000, [*range(0, 1000, 128), 999])


@pytest.mark.parametrize("is_value", [False, True])
def test_the_guess_sees_the_middle_and_the_end_of_a_long_file(tmp_path, monkeypatch, is_value):
    rows = [f"a;{row}{',5' if row > 500 else ''};b" for row in range(1, 1000)]
    rows[300] = 'a;1;"b\nc"'
    rows[610] = "Total;1;b" if is_value else "a;1;b"
    path = written(tmp_path, "\n".join(["k;x;y", *rows, "Total;7;"]))
    set_block_bytes(monkeypatch, 1000)
    answers = guess.guess_answers(path, ReadOptions(skip=[400]))
    assert (answers.decimal, answers.text.line_breaks) == (",", True)
    assert answers.no_rows[-1] == {"k": "a", "x": "400", "y": "b"}
    assert ({"k": "Total"} in answers.no_rows) != is_value


@pytest.mark.parametrize(("file", "text"), [("meminfo", "MemAvailable:  9 kB"), ("jobs/memory.max", "9000")])
def test_a_table_that_does_not_fit_is_refused_and_can_still_be_checked(tmp_path, monkeypatch, file, text):
    for name, value in {"_PROC": tmp_path, "_CGROUPS": tmp_path, "SMALL_BYTES": 1}.items():
        monkeypatch.setattr(memory, name, value)
    path = written(tmp_path, PLAIN)
    assert len(read_table(path, TERMS.columns)) == 3
    for name, content in {"self/cgroup": "0::/jobs/peer\n", file: text}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        written(tmp_path, content, name)
    for read, terms in ((read_table, TERMS.columns), (translate.encode_rows, TERMS)):
        with pytest.raises(InvalidConfig, match=r"a\.csv: the table does not fit into memory; use fewer rows"):
            read(path, terms)
    assert len(translate.encode_rows(path, TERMS, with_inputs=False).targets) == 3


def test_a_lack_of_memory_in_arrow_is_not_taken_for_bad_cells(tmp_path, monkeypatch):
    def fail(_):
        raise pa.ArrowMemoryError

    monkeypatch.setattr(values, "distinct", fail)
    with pytest.raises(InvalidConfig, match="does not fit into memory"):
        translate.encode_rows(written(tmp_path, PLAIN), TERMS)


@pytest.mark.parametrize(("rows", "kept"), [(",\n,1\nX,y\nX,\n", [2, 4]), (",\n", [])])
def test_a_row_is_blank_only_if_its_unread_cells_are_too(tmp_path, rows, kept):
    answers = guess.guess_answers(written(tmp_path, "X,y\n1,2\n"), ReadOptions())
    columns, notes = translate.read_by_row(written(tmp_path, f"X,y\n{rows}"), ["x"], answers, ReadOptions())
    assert columns.numbers_of_rows.tolist() == kept
    assert any(note.is_warning for note in notes) == (not kept)


def test_the_quick_look_at_quotes_passes_no_open_line():
    for shift, line in enumerate(map("".join, product('a;"', repeat=6))):
        (cells,) = csv.reader([f"{line}\n"], delimiter=";")
        above = f'"{"x" * (shift % 150)}";"a""b"\r\n'
        assert quotes._has_regular_quotes(above.encode(), b";")
        if cells[-1].endswith("\n"):
            assert not quotes._has_regular_quotes(f"{above}{line}\n{line}\n".encode(), b";")


@pytest.mark.parametrize(("header", "rows"), [(["x"], 3), (["x", "y"], 2)])
def test_a_stray_cell_does_not_decide_whether_another_row_of_a_sheet_is_blank(tmp_path, header, rows):
    path = tmp_path / "a.xlsx"
    for stray in (None, "note"):
        pd.DataFrame([dict(enumerate(header)), {0: 1}, {}, {0: 2, 2: stray}]).to_excel(path, header=False, index=False)
        answers = guess.guess_answers(path, ReadOptions(header=1))
        assert len(translate.read_by_row(path, ["x"], answers, ReadOptions())[0]) == rows
