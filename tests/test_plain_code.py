"""No condition hides in an expression or a loop. Each is an `if` statement, or one plain conditional expression."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
PACKAGES = sorted(f"{path.name}/**/*.py" for path in (ROOT / "p2pfl").glob("[a-z]*") if path.is_dir())
FLAG = re.compile(r"^(bool|any|all|isinstance)\(|(^|\.)_?(is|has|if|are|was|can)_\w+(\(.*\))?$")


def is_text_or_list(node):
    if isinstance(node, ast.Constant):
        return isinstance(node.value, str | bytes)
    return isinstance(node, ast.JoinedStr | ast.List | ast.Tuple)


def is_truth_value(node):
    if isinstance(node, ast.UnaryOp):
        return isinstance(node.op, ast.Not)
    return isinstance(node, ast.Compare | ast.BoolOp) or FLAG.search(ast.unparse(node)) is not None


def fault_of(node):
    """Return how a node hides a condition; None if it does not."""
    match node:
        case ast.BinOp(left, ast.Mult(), right):
            if any(is_text_or_list(one) and is_truth_value(other) for one, other in ((left, right), (right, left))):
                return "a text or a list times a truth value"
        case ast.For(body=[ast.Raise()]):
            return "a loop that only raises"
        case ast.IfExp():
            if any(isinstance(inner, ast.IfExp) for inner in ast.walk(node) if inner is not node):
                return "a conditional expression inside another"
    return None


def faults_in(code):
    return [(node.lineno, fault) for node in ast.walk(ast.parse(code)) if (fault := fault_of(node))]


@pytest.mark.parametrize(
    "code",
    [
        "f', with {rare}' * bool(rare)",
        "[note] * (count > 1)",
        "(not rows) * ('empty',)",
        "'s' * self.is_many",
        "for name in unknown: raise KeyError(name)",
        "a if old else None if signed else b",
        "f(a if old else b) if signed else c",
    ],
)
def test_each_way_of_hiding_is_seen(code):
    assert len(faults_in(code)) == 1


@pytest.mark.parametrize("code", ["'-' * width", "values * (values > 0)", "a if old else b", "if unknown: raise Error"])
def test_plain_code_passes(code):
    assert faults_in(code) == []


@pytest.mark.parametrize("files", ["*.py", *PACKAGES])
def test_no_condition_is_hidden(files):
    faults = []
    for path in sorted((ROOT / "p2pfl").glob(files)):
        faults += [f"{path.relative_to(ROOT)}:{line}: {fault}" for line, fault in faults_in(path.read_text("utf-8"))]
    assert not faults, "\n".join(faults)
