"""Turns a new job's `averaging.bits` into `averaging.halved`. In stored charters, `bits` keeps its lossy meaning."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.text import size_text
from p2pfl.core.vector_layout import is_large_matrix
from p2pfl.gossip.halving import obstacle_to_halving
from p2pfl.node.disk.tensor_file import tensors_in

ADVISED_BYTES = 100e6
"""The traffic of a member in a round from which 16 bits are advised. A guess."""


def with_exact_words(averaging: Mapping[str, Any], tell: Callable[[str], None] = lambda _: None) -> dict[str, Any]:
    """Return an `[averaging]`, not yet validated, in which `halved` says what `bits` has asked for."""
    exact = dict(averaging)
    if exact.pop("change_clip", None) is not None:
        tell("averaging.change_clip is ignored: sums in 16 bits find their own ranges, and clip nothing")
    bits = exact.get("bits")
    if bits == 8:
        tell("averaging.bits = 8 is taken as 16, because 8 bits lose the updates of small members")
    if bits in (8, 16):
        exact |= {"bits": 32, "halved": True}
    elif bits == 32:
        exact.setdefault("halved", None)  # This overrides the term of an earlier job.
    return exact


def word_size_note(charter: Charter, folder: Path) -> str:
    """Return why the rounds have 32 bits although 16 were asked for, or advise 16; empty if there is nothing to say.

    `folder` has the initial model.
    """
    averaging = charter.averaging
    sent = (2 - 1 / max(1, charter.size)) * 4 * charter.model.parameters
    would_pay = averaging.masks == "on" and charter.rounds > 1 and sent >= ADVISED_BYTES
    if not (averaging.halved or would_pay):
        return ""
    obstacle = obstacle_to_halving(charter)
    if not obstacle and not any(
        is_large_matrix(each.shape) for each in tensors_in(folder / charter.model.file).values()
    ):
        obstacle = "without a large weight matrix"
    if averaging.halved:
        return f"rounds have 32 bits, because averaging.bits = 16 does not work {obstacle}" if obstacle else ""
    return (
        "" if obstacle else f"each member sends {size_text(sent)} per round; --set averaging.bits=16 nearly halves that"
    )
