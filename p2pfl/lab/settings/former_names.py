"""Brings a scenario that release 0.1.0 has stored, as in a run's folder, to today's names when it is opened."""

from collections.abc import Mapping
from typing import Any

from p2pfl.core.errors import InvalidConfig


def with_current_names(values: Mapping[str, Any], source: str) -> dict[str, Any]:
    """Return a file's tables with `defense` for `defence` and `quantize` for `quantise`, also in its sweep."""
    renamed = dict(values)
    if "defence" in renamed:
        if "defense" in renamed:
            raise InvalidConfig(f"{source}: [defence] is the former name of [defense]; put both tables into one")
        renamed["defense"] = renamed.pop("defence")
    if isinstance(compression := renamed.get("compression"), Mapping) and "name" in compression:
        renamed["compression"] = {**compression, "name": _current_compressor(compression["name"])}
    if isinstance(sweep := renamed.get("sweep"), Mapping):
        renamed["sweep"] = {key.replace("defence.", "defense."): each for key, each in sweep.items()}
        if isinstance(names := sweep.get("compression.name"), list):
            renamed["sweep"]["compression.name"] = list(map(_current_compressor, names))
    return renamed


def _current_compressor(name: object) -> object:
    return "quantize" if name == "quantise" else name
