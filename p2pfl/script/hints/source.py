"""Finds the hints that apply to a script. A trial has them in its job's file, since it takes them after its charter."""

from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.terms.hints import HintTerms
from p2pfl.node.disk.trial_files import read_hints
from p2pfl.script.role import own_role


def hints_for(charter: Charter) -> HintTerms:
    """Return the hints, which are empty for a trial's baselines."""
    role = own_role()
    if role is None:
        return charter.hints or HintTerms()
    return read_hints(Path(role.trial)) if role.mode == "federated" else HintTerms()
