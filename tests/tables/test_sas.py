"""Data sets of SAS. pyreadstat cannot write them, so the tests make the smallest that it reads."""

import struct

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.reader import read_columns

PAGE, UTF_8, LATIN_1 = 1024, 20, 29
MAGIC = bytes(12) + bytes.fromhex("c2ea8160b31411cfbd92080009c7318c181f1011")
COLUMNS = {"premium": "", "region": "", "since": "DATE"}
"""Names and formats."""
ROWS = [(1.234, "Köln", 23559.0), (np.nan, "", np.nan), (80.0, "north", 0.0)]


def data_set(path, encoding="utf-8", declared=UTF_8):
    """Write `ROWS` for 32 bits, without compression: a header, a page that describes the columns, and one of rows."""
    header = bytearray(MAGIC.ljust(PAGE, b"\0"))
    header[37], header[70] = 1, declared  # little-endian
    struct.pack_into("<III", header, 196, PAGE, PAGE, 2)
    header[216:224] = b"9.0401M0"
    texts = "".join(word.ljust(8) for pair in COLUMNS.items() for word in pair).encode()

    def listing(signature, body):
        return struct.pack("<iH6x", signature, len(body) + 8) + body + bytes(8)

    names = (struct.pack("<4H", 0, 8 + 16 * at, len(name), 0) for at, name in enumerate(COLUMNS))
    kinds = (struct.pack("<IIHBx", 8 * at, 8, 0, 1 + isinstance(cell, str)) for at, cell in enumerate(ROWS[0]))
    parts = [
        (b"\xf7" * 4 + struct.pack("<16xII", 24, len(ROWS))).ljust(480, b"\0"),
        b"\xf6" * 4 + struct.pack("<I4x", len(COLUMNS)),
        listing(-3, texts),
        listing(-1, b"".join(names)),
        listing(-4, b"".join(kinds)),
        *(struct.pack("<i30x3H12x", -1026, 0, 16 + 16 * at, len(form)) for at, form in enumerate(COLUMNS.values())),
    ]
    page, end = bytearray(struct.pack("<16x4H", 0, len(parts), len(parts), 0).ljust(PAGE, b"\0")), PAGE
    for at, part in enumerate(parts):
        end -= len(part)
        page[end : end + len(part)] = part
        struct.pack_into("<II", page, 24 + 12 * at, end, len(part))
    rows = b"".join(struct.pack("<d8sd", x, text.encode(encoding).ljust(8), day) for x, text, day in ROWS)
    path.write_bytes(header + page + (struct.pack("<16x4H", 256, len(ROWS), 0, 0) + rows).ljust(PAGE, b"\0"))
    return path


@pytest.mark.parametrize(("encoding", "declared"), [("utf-8", UTF_8), ("latin-1", LATIN_1)])
def test_numbers_texts_dates_and_missing_values_are_read(tmp_path, encoding, declared):
    columns = read_columns(data_set(tmp_path / "a.sas7bdat", encoding, declared))
    assert (columns.names, columns.left_out) == (tuple(COLUMNS), {2: "no content"})
    assert columns.numbers("premium").values.tolist() == [1.234, 80]
    assert columns.text("region").values == ("Köln", "north")
    assert columns.numbers("since").values.tolist() == [2024.5, 1960]


@pytest.mark.parametrize("name", ["cp1252", "latin-1", "latin_1", "utf_8", "utf-8-sig", "macintosh"])
def test_an_encoding_is_named_as_in_python(tmp_path, name):
    path = data_set(tmp_path / "a.sas7bdat", name.removesuffix("-sig"))
    assert read_columns(path, None, ReadOptions(encoding=name)).text("region").values[0] == "Köln"


@pytest.mark.parametrize("size", [40, PAGE, 2 * PAGE + 30])
def test_a_file_that_is_cut_off_is_refused(tmp_path, size):
    path = data_set(tmp_path / "a.sas7bdat")
    path.write_bytes(path.read_bytes()[:size])
    with pytest.raises(InvalidConfig, match="cannot be read as SAS"):
        read_columns(path)
