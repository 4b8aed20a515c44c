"""Renders a member's settings as a new `peer.toml`."""

from typing import Any

import tomlkit

from p2pfl.core.config import PeerConfig


def render_config(config: PeerConfig) -> str:
    """Return the text of a `peer.toml`, with a comment on the settings that need one."""
    document = tomlkit.document()
    document.add(tomlkit.comment("What this peer keeps for itself; paths are relative to this folder."))
    notes = {
        "listen": "where this peer listens",
        "announce": "where the others reach it; `p2pfl charter join` puts these into the charter",
        "threads": "of local steps; as many as this machine has cores to give, for large models",
        "evaluate_every": "rounds",
        "history_every": "rounds between copies of the model for plots; 0: none",
        "seed": "draws the order of the training examples; 0 for a secret seed in each training",
        "stop_seconds": "for a round to end in, once the peer was asked to stop",
        "logging": "level is off, error, warning, info or debug; no file: stderr",
        "metrics": "port 0: nothing listens",
    }
    for key, value in _values_to_write(config).items():
        item = tomlkit.item(value)
        if key in notes:
            item.comment(notes[key])
        document.add(key, item)
    return tomlkit.dumps(document)


def _values_to_write(config: PeerConfig) -> dict[str, Any]:
    """Return the settings without the optional ones that are not in use, so that the file stays short."""
    values = config.model_dump(mode="json")
    if "page" not in config.model_fields_set:
        del values["page"]
    if config.forwarding:
        del values["forwarding"]
    for key in ("notices", "retention"):
        values[key] = getattr(config, key).model_dump(mode="json", exclude_defaults=True)
    values["approve"] = [policy.model_dump(mode="json", exclude_defaults=True) for policy in config.approve]
    omitted_if_empty = ("notices", "retention", "next", "contact", "cores", "datasets", "approve", "evaluate_every")
    return {key: value for key, value in values.items() if value or key not in omitted_if_empty}
