"""Keeps scenario files and programs of release 0.1.0 working, in which a table of a scenario had another name.

A setting's *dotted key* is its table and its name, such as `defense.rule`. A scenario's `sweep` has such keys.
"""

from collections.abc import Mapping
from typing import Any

FORMER_TABLES: Mapping[str, str] = {"defence": "defense"}
"""Tables that had another name in release 0.1.0, with their present name. Files with the former name are still read."""


def current_key(key: str) -> str:
    """Return a dotted key with the present name of its table, if that has had another one."""
    table, dot, rest = key.partition(".")
    return f"{FORMER_TABLES.get(table, table)}{dot}{rest}"


def with_current_names(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a scenario's tables under their present names, also in the keys of its sweep.

    A table under its former name replaces one under its present name: a program that was written for release 0.1.0 may
    add the former to `Scenario.settings()`.
    """
    renamed = dict(values)
    for former, current in FORMER_TABLES.items():
        if former in renamed:
            renamed[current] = renamed.pop(former)
    if isinstance(sweep := renamed.get("sweep"), Mapping):
        renamed["sweep"] = {current_key(key) if isinstance(key, str) else key: sweep[key] for key in sweep}
    return renamed
