"""The reader of a packed script, which comes from another organization, and how its text is shown."""

from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.core import code_text
from p2pfl.core.code_text import Line, ShownFile, shown_files, visible
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import MAX_BYTES, MAX_FILES, MAX_LINES, Package, ScriptPack, parse_pack
from tests.core.packs import packed

FILES = {"train.py": b"\xef\xbb\xbfimport nets.small\r\n", "nets/small.py": "# 模型\n".encode(), "a b.yaml": b""}
PACK = ScriptPack("train.py", FILES, packages=(Package(module="torch", version="2.9+cpu"),), arguments=("--lr", "1"))


def test_a_pack_keeps_every_byte():
    assert parse_pack(PACK.content("here"), "there") == PACK


@pytest.mark.parametrize(
    "name",
    [
        "../a.py",
        "/etc/a",
        "a/../../b",
        "a//b",
        "a/",
        "",
        ".git/config",
        "a\\b",
        "C:a",
        "a.",
        "a\n",
        "a\u3164",
        "a\ufe0f",
        "\u0301a",
        "a" * 241,
    ],
)
def test_a_name_cannot_leave_its_folder_or_hide(name):
    with pytest.raises(InvalidConfig, match="no plain name"):
        parse_pack(packed({name: b""}), "pack")


@pytest.mark.parametrize("name", ["हिंदी/सूची.txt", "donne\u0301es.yaml", "cafe\u0301", ".project-root"])
def test_a_name_may_have_combining_marks_or_mark_the_root(name):
    assert name in parse_pack(packed({name: b""}), "pack").files


@pytest.mark.parametrize(
    ("declared", "refusal"),
    [
        ({"modules": {"os": "a.py"}}, "would replace"),
        ({"modules": {"net": "notes.txt"}}, "no Python file"),
        ({"modules": {"net": "/usr/lib/net.py"}}, "no Python file"),
        ({"modules": {"../net": "a.py"}}, "no Python file"),
        ({"modules": {"a": "src/a.py"}}, "src/random.py: would replace"),
        ({"own_modules": {"../a.py": "a"}}, "no plain name"),
        ({"folders": ["../out"]}, "no plain name"),
        ({"is_module": True, "modules": {"train": "a.py"}}, "no file to start"),
    ],
)
def test_a_pack_declares_only_its_own_files(declared, refusal):
    files = dict.fromkeys(["a.py", "notes.txt", "src/a.py", "src/random.py"], b"")
    with pytest.raises(InvalidConfig, match=refusal):
        parse_pack(packed(files, **{"format": 2, "own_modules": {}} | declared), "pack")


def test_the_scripts_folder_may_be_named_like_a_standard_module():
    assert ScriptPack("code/train.py", {"code/train.py": b""}, own_modules={}).content("here")


def test_the_refusal_of_a_large_pack_names_its_largest_file():
    files = {"train.py": b"", "a.csv": b"a" * (MAX_BYTES // 2), "b.csv": b"b" * (MAX_BYTES // 2 + 1)}
    with pytest.raises(InvalidConfig, match=r"the largest of these 3 is b\.csv \(8"):
        ScriptPack("train.py", files).content("here")


@pytest.mark.parametrize("names", [["Train.py"], ["A/x", "a/y"], ["train.py/x"], ["\u00c5", "\u212b"]])
def test_names_cannot_collide(names):
    with pytest.raises(InvalidConfig, match="collides"):
        parse_pack(packed(dict.fromkeys(names, b"")), "pack")


@pytest.mark.parametrize("name", ["p2pfl.py", "p2pfl/script/runner.py", "random.py", "json/__init__.py"])
def test_a_module_cannot_replace_p2pfl_or_the_standard_library(name):
    assert parse_pack(packed({f"nets/{name}": b""}), "pack")
    with pytest.raises(InvalidConfig, match="would replace"):
        parse_pack(packed({name: b""}), "pack")


@pytest.mark.parametrize("name", ["net.pyc", "net.abi3.so", "__pycache__/x"])
def test_compiled_code_is_refused(name):
    with pytest.raises(InvalidConfig, match="is compiled"):
        parse_pack(packed({name: b""}), "pack")


@pytest.mark.parametrize("content", [b"PK\3\4\0\0", b"\x1f\x8b\x08"])
def test_an_archive_is_no_text(content):
    with pytest.raises(InvalidConfig, match="no text"):
        parse_pack(packed({"more.zip": content}), "pack")


@pytest.mark.parametrize("code", [b"# coding: utf-7\n#+AAo-print(1)", b"#\rprint(1)", b"\n# coding: unicode_escape"])
@pytest.mark.parametrize(("name", "main"), [("nets/a.py", "train.py"), ("train", "train")])
def test_no_python_file_can_disguise_its_code(code, name, main):
    with pytest.raises(InvalidConfig, match="other code than people see"):
        parse_pack(packed({name: code}, main=main), "pack")


@pytest.mark.parametrize("start", [b"", b"\r\n", b"#!/bin/sh\n"])
def test_no_file_is_decoded_by_a_coding_of_its_choice(start):
    with pytest.raises(InvalidConfig, match="other code than people see"):
        parse_pack(packed({"a.py": start + b"# coding: hex"}), "pack")


@pytest.mark.parametrize(
    "code", ["\ufeff# -*- coding: UTF-8 -*-\r\n# 模型", "#!/bin/sh\n#encoding=utf8", "x = 1\n# encoding: one-hot"]
)
def test_usual_first_lines_pass(code):
    assert parse_pack(packed({"a.py": code.encode()}), "pack")


@pytest.mark.parametrize("main", ["/bin/sh", "pip", "nets/a.py"])
def test_only_a_packed_file_can_be_started(main):
    with pytest.raises(InvalidConfig, match="no file to start"):
        parse_pack(packed({"nets/a.py": b""}, main=main), "pack")


@pytest.mark.parametrize(
    "changes",
    [
        {"files": [["train.py", 10**12]]},
        {"files": [["train.py", 0], ["train.py", 0]]},
        {"files": [["train.py", 0, "link to /etc/passwd"]]},
        {"packages": [{"module": "this.imports"}]},
    ],
)
def test_a_header_has_only_true_sizes_and_plain_names(changes):
    with pytest.raises(InvalidConfig, match="no packed script"):
        parse_pack(packed({}, **changes), "pack")


@pytest.mark.parametrize(
    ("count", "line", "lines"), [(MAX_FILES, b"", 0), (1, b"a", MAX_BYTES), (1, b"\n", MAX_LINES + 1)]
)
def test_a_pack_beyond_a_limit_is_refused(count, line, lines):
    with pytest.raises(InvalidConfig, match="a job can carry"):
        parse_pack(packed({f"f{number}": line * lines for number in range(count)}), "pack")


NAMES = st.text(max_size=8) | st.lists(st.sampled_from(["a", "A", "/", ".", "..", ".py", "os", " "]), max_size=5).map(
    "".join
)
CONTENTS = st.binary(max_size=20) | st.text(max_size=20).map(lambda text: f"# coding: {text}".encode())
VALUES = st.recursive(st.none() | st.integers() | NAMES, lambda inner: st.lists(inner, max_size=3), max_leaves=6)
KEYS = st.sampled_from(["format", "main", "is_module", "files", "packages", "arguments", "modules", "folders"])


@settings(max_examples=150)
@given(st.dictionaries(NAMES, CONTENTS, max_size=3), st.dictionaries(KEYS, VALUES, max_size=1), st.data())
def test_any_pack_is_refused_in_one_line_or_stays_in_its_folder(files, changes, data):
    content = packed(files, **changes)
    place = data.draw(st.integers(0, len(content)))
    for each in (content, content[:place], content[:place] + data.draw(st.binary(max_size=3)) + content[place + 1 :]):
        refusal = ""
        try:
            pack = parse_pack(each, "pack")
        except InvalidConfig as error:
            refusal = str(error)
        else:
            assert all(part not in ("", ".", "..") for name in pack.files for part in name.split("/"))
            assert all(line.text.isprintable() for file in shown_files(pack.files) for line in file.lines)
            with suppress(InvalidConfig):
                assert parse_pack(pack.content("pack"), "pack") == pack
        assert refusal.isprintable()


def test_what_hides_or_reorders_text_is_made_visible():
    assert visible("模型\x1b[2J\u202e\u05d0\u3164\u2028") == "模型⟨U+001B⟩[2J⟨U+202E⟩⟨U+05D0⟩⟨U+3164⟩⟨U+2028⟩"


def test_only_what_differs_is_shown():
    before = {"a.py": b"one\ntwo\nthree\n", "same.py": b"x\n", "gone.py": b"x\n"}
    now = {"a.py": b"one\n2\nthree\n", "same.py": b"x\n", "empty.py": b""}
    assert list(shown_files(now, before)) == [
        ShownFile("a.py", "changed", [Line("-", 2, "two"), Line("+", 2, "2")]),
        ShownFile("empty.py", "new", []),
        ShownFile("gone.py", "removed", []),
    ]


@pytest.mark.parametrize("now", [b'""""""\n{run()}\n""""""\n', b'f"""\n{run()}\n"""\n'])
def test_text_that_has_become_code_is_shown(now):
    [file] = shown_files({"a.py": now}, {"a.py": b'"""\n{run()}\n"""\n'})
    assert Line("+", 2, "{run()}") in file.lines


def test_a_comparison_that_takes_too_long_shows_all_lines(monkeypatch):
    monkeypatch.setattr(code_text, "COMPARE_STEPS", 1)
    [file] = shown_files({"a.py": b"one\n2\n"}, {"a.py": b"one\ntwo\n"})
    assert [line.mark + line.text for line in file.lines] == ["-one", "-two", "+one", "+2"]
