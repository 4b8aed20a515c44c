"""No file imports a test file, so that each can be changed, moved or deleted alone."""

import re
from pathlib import Path

import pytest

HERE = Path(__file__).parent
# A pattern, because parsing all files takes seconds.
IMPORT = re.compile(r"^ *(?:from [\w.]+ import (?:\([^)]*\)|[\w, ]+)|import [\w., ]+)", re.MULTILINE)


def imported_test_files(code):
    return {name for statement in IMPORT.findall(code) for name in re.findall(r"\btest_\w+", statement)}


@pytest.mark.parametrize(
    "code",
    ["from tests.a.test_b import c", "    import tests.test_b as b", "from . import (\n    a,\n    test_b,\n)"],
)
def test_each_form_of_import_is_seen(code):
    assert imported_test_files(code) == {"test_b"}


def test_no_file_imports_a_test_file():
    paths = sorted(HERE.rglob("*.py"))
    stems = {path.stem for path in paths}
    faults = []
    for path in paths:
        # A test's child process may import the test's own file.
        others = (imported_test_files(path.read_text("utf-8")) & stems) - {path.stem}
        faults += [f"{path.relative_to(HERE)} imports {name}" for name in sorted(others)]
    assert not faults, "move what they share into a file without the prefix test_:\n" + "\n".join(faults)
