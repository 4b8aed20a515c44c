"""docs/reference/settings.md lists all settings, with defaults and ranges, and all error messages of a charter."""

import ast
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel

from p2pfl.core.charter import Charter
from p2pfl.core.config import PeerConfig

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "reference/settings.md").read_text("utf-8")
CHARTER, _, REST = PAGE.partition("\n## peer.toml\n")
PEER, _, _ = REST.partition("\n## ")
MESSAGES = PAGE.partition("\n## What an error means\n")[2]
FILES = ("charter.toml", "peer.toml")
SOURCES = (
    "core/charter.py", "core/config.py", "core/terms.py", "core/table_terms.py", "crypto/charter/signatures.py",
    "crypto/keyfile.py", "gossip/contribution.py", "gossip/group/feasibility.py", "learning/training_terms.py",
    "node/disk/addresses.py", "node/disk/charter_file.py", "node/disk/federation.py", "node/disk/home.py",
    "node/disk/membership.py", "node/disk/store.py",
)  # fmt: skip
"""The files whose messages concern the settings and keys of a member: all of them must be on the page."""


def settings_of(kind: type[BaseModel]) -> dict[str, dict[str, Any]]:
    """Return the JSON schema of each setting, by its dotted key."""
    schema = kind.model_json_schema()

    def resolved(node: dict[str, Any]) -> dict[str, Any]:
        for choice in node.get("anyOf", ()):
            if choice.get("type") != "null":
                return {**resolved(choice), **{key: value for key, value in node.items() if key != "anyOf"}}
        return {**schema["$defs"][node["$ref"].rpartition("/")[2]], **node} if "$ref" in node else node

    def walk(node: dict[str, Any], key: str) -> Iterator[tuple[str, dict[str, Any]]]:
        found = resolved(node)
        inner = found.get("items") or found.get("additionalProperties")
        if "properties" in found:
            for name, each in found["properties"].items():
                yield from walk(each, f"{key}.{name}" if key else name)
        elif isinstance(inner, dict) and "properties" in resolved(inner):
            yield from walk(inner, key if "items" in found else f"{key}.NAME")
        else:
            yield key, found

    return dict(walk(schema, ""))


def rows_of(text: str) -> dict[str, tuple[str, str]]:
    """Return the default and the range that the page gives for each key."""
    rows = {}
    for section in re.split(r"^##+ ", text, flags=re.MULTILINE):
        table = section.partition("\n| key | default | range | meaning |\n")[2].partition("\n\n")[0]
        above = "task.table." if section.startswith("[task.table]") else ""
        for line in table.splitlines()[1:]:
            cells = [cell.strip() for cell in line.removeprefix("| ").split("|")]
            for key in re.findall(r"`(.+?)`", cells[0]):
                rows[f"{above}{key}".removesuffix(".NAME")] = cells[1], cells[2]
    return rows


@pytest.mark.parametrize(("kind", "text"), [(Charter, CHARTER), (PeerConfig, PEER)], ids=FILES)
def test_all_settings_are_listed_with_their_defaults_and_ranges(kind: type[BaseModel], text: str) -> None:
    settings, rows = settings_of(kind), rows_of(text)
    settings.pop("data", None)  # a table of the task's, with a section of its own
    rows.pop("task.table", None)  # leads to the section with its keys
    assert rows.keys() == settings.keys()
    for key, setting in settings.items():
        given, span = rows[key]
        if setting.get("default") not in (None, {}) and "`" in given:
            assert tomllib.loads(f"value = {given.split('`')[1]}")["value"] == setting["default"], key
        numbers = {float(each.replace(",", "").replace("2^53", "9007199254740992")) for each in _numbers(span)}
        bounds = {setting[name] for name in ("minimum", "maximum", "exclusiveMinimum") if name in setting}
        assert bounds <= numbers or "finite" in span, f"{key}: {span}"


def _numbers(span: str) -> list[str]:
    return re.findall(r"2\^53|\d[\d,]*(?:\.\d+)?(?:e-?\d+)?", span)


def messages_in(path: Path) -> set[str]:
    """Return the texts of all errors that a file raises or returns, with `…` for what it fills in."""

    def text(node: ast.expr) -> str:
        match node:
            case ast.Constant(value=str(value)):
                return value
            case ast.JoinedStr(values=values):
                return "".join(text(value) for value in values)
            case ast.BinOp(left=left, right=right):
                return text(left) + text(right)
        return "…"

    found = set()
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        match node:
            case ast.Raise(exc=ast.Call(args=[first, *_])):
                found.add(text(first))
            case (
                ast.Return(value=ast.List(elts=[ast.JoinedStr() as first])) | ast.Return(value=ast.JoinedStr() as first)
            ):
                found.add(text(first))
    return {re.sub("…+", "…", message) for message in found}


def quotes() -> list[str]:
    """Return the messages that the page quotes."""
    cells = re.findall(r"^\| (`.*?`) \| ", MESSAGES, re.MULTILINE)
    return [message for cell in cells for message in re.findall(r"`(.*?)`", cell)]


@pytest.mark.parametrize("source", SOURCES)
def test_all_messages_of_a_charter_are_listed(source: str) -> None:
    beginnings = tuple(quote.removesuffix("…") for quote in quotes())
    for message in messages_in(ROOT / "p2pfl" / source):
        what = message.removeprefix("…: ")  # the file
        assert message.startswith(beginnings) or what.startswith(beginnings) or not what.strip("…: "), message


def test_all_listed_messages_are_in_the_code() -> None:
    code = "\n".join(path.read_text("utf-8") for path in (ROOT / "p2pfl").rglob("*.py"))
    code = re.sub(r'"\s*\n\s*f?"', "", code)
    for message in quotes():
        for part in message.split("…"):
            assert part.strip() in code, f"{message}: {part!r}"
