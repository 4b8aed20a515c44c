"""Stops a script for a mistake that would give a wrong model, unless its user has allowed that kind."""

import os

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.warning import Mistake, record, warn

ALLOWED_VARIABLE = "P2PFL_ALLOW"
"""The allowed kinds, separated by commas. In the environment, they reach further ranks and a trial's copies."""


class ScriptStopped(InvalidConfig):
    """A mistake has stopped the script before it sent anything. The message names the cause, and what to do."""


def allow(*kinds: str) -> None:
    """Let the script go on despite findings of these kinds, which then only warn. Each such error names its kind."""
    os.environ[ALLOWED_VARIABLE] = ",".join(sorted(allowed_kinds() | set(kinds)))


def allowed_kinds() -> set[str]:
    return set(filter(None, os.environ.get(ALLOWED_VARIABLE, "").split(",")))


def stop(mistake: Mistake) -> None:
    """Record a mistake, and stop the script. If its kind is allowed, warn and return.

    Raises:
        ScriptStopped: unless the kind is allowed.
    """
    if mistake.kind in allowed_kinds():
        warn(mistake)
        return
    record(mistake)
    raise ScriptStopped(f"{mistake}. If you mean it, run with --allow {mistake.kind}")
