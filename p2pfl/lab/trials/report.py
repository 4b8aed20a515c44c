"""A comparison of trials as lines of text, and as JSON."""

import json
from dataclasses import asdict
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import printable, size_text, table_lines
from p2pfl.lab.trials.comparison import Estimate, Target, TrialComparison
from p2pfl.node.disk.store import write_atomic

FILE = "trials.json"


def save_comparison(comparison: TrialComparison, folder: Path) -> Path:
    """Write the figures into a folder, and return the file."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise InvalidConfig(f"{folder}: cannot be made: {error.strerror}; choose another --output") from error
    write_atomic(folder / FILE, json.dumps({"format": 1, **asdict(comparison)}, indent=1).encode())
    return folder / FILE


def comparison_lines(comparison: TrialComparison) -> list[str]:
    """Return a title, a table with a row for each trial, notes and warnings."""
    estimates = comparison.estimates
    columns = {
        "trial": [printable(each.trial) for each in estimates],
        "rounds": [str(each.rounds) if each.has_reached else f"not in {each.rounds}" for each in estimates],
        "steps": [f"{each.steps:.0f}" if each.steps else "?" for each in estimates],
        "time": [_at_least(each) + _time_text(each.seconds) for each in estimates],
        "in 16 bits": list(map(_in_16_bits, estimates)),
        "traffic": [_at_least(each) + size_text(each.bytes) for each in estimates],
        "training": [f"{100 * each.training_share:.0f} %" for each in estimates],
        "pace set by": list(map(_pace_text, estimates)),
    }
    notes = [
        *comparison.notes,
        "Steps are the trial's in a round. If a round is an epoch, a site with more data makes more.",
        "Traffic is what all sites send. Training is the slowest site's share of the time.",
    ]
    if any(columns["in 16 bits"]):
        notes.append("Where transfers take most of the time, a job gets 16 bits with --set averaging.bits=16.")
    else:
        del columns["in 16 bits"]
    table = table_lines([list(columns), *zip(*columns.values(), strict=True)], gap=3)
    warnings = [f"warning: {warning}" for warning in comparison.warnings]
    return [_title(comparison.target), "", *table, "", *notes, *warnings]


def _title(target: Target | None) -> str:
    if target is None:
        return "modelled time of all rounds, since the trials have no metric in common"
    over = "over all sites" if target.is_shared else "as the sites' mean"
    side = "at most" if target.less_is_better else "at least"
    return f"modelled time until {printable(target.metric)}, {over}, is {side} {target.level:.4g}"


def _at_least(estimate: Estimate) -> str:
    return "" if estimate.has_reached else "> "


def _in_16_bits(estimate: Estimate) -> str:
    seconds = estimate.seconds_in_16_bits
    return "" if seconds is None else _at_least(estimate) + _time_text(seconds)


def _pace_text(estimate: Estimate) -> str:
    return (
        f"{printable(', '.join(estimate.pace_sites))} ({estimate.pace_cause})" if estimate.pace_sites else "all alike"
    )


def _time_text(seconds: float) -> str:
    for unit, length, most in (("s", 1, 100), ("min", 60, 100), ("h", 3600, 48)):
        if seconds < most * length:
            return f"{seconds / length:.1f} {unit}"
    return f"{seconds / 86_400:,.1f} days"
