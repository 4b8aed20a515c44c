"""A verdict in words."""

from typing import Any

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.verdict import Judgment, Weakness

_OF_WEIGHTING = "weaker than equal weights, and comes with --weighted"
_ORIGINS = {
    "averaging.alpha_min": _OF_WEIGHTING,
    "averaging.weight_classes": _OF_WEIGHTING,
    "averaging.trained_only": "deadlines.training = 0 and member-level DP also turn it off",
    "deadlines.reconnect": "deadlines.training = 0 also turns it off",
}
"""For the settings that users rarely set themselves: what they are weaker than, and what sets them."""


def verdict_lines(judgment: Judgment) -> list[str]:
    """Return the verdict with its reason, and a WEAKER line for each term that loses a guard."""
    lines = [f"verdict   {judgment.headline}. {judgment.reason}"]
    return lines + [_weaker_line(each) for each in judgment.weaker]


def _weaker_line(weakness: Weakness) -> str:
    line = f"WEAKER    {weakness.consequence} ({weakness.setting})"
    return f"{line}; {_ORIGINS[weakness.setting]}" if weakness.setting in _ORIGINS else line


def charter_verdict_lines(charter: BaseCharter) -> list[str]:
    """Return the lines for a charter's own training; none if it has no training."""
    return verdict_lines(_judgment_of(charter)) if isinstance(charter, Charter) else []


def charter_verdict_json(charter: BaseCharter) -> dict[str, Any]:
    """Return the key `judgment` of a charter's JSON; its value is None if the charter has no training."""
    return {"judgment": _judgment_of(charter).to_json() if isinstance(charter, Charter) else None}


def _judgment_of(charter: Charter) -> Judgment:
    from p2pfl.node.jobs.training.verdict import judge_training  # It loads numpy.

    return judge_training(charter)
