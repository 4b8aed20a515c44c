"""Keeps a script that has found no rows from sending zeros, which cannot be taken back."""

from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted
from p2pfl.node.disk.shared_values import OWN_STATISTICS, Values
from p2pfl.script.warning import Mistake, warn

CONSENT_FILE = "send-zeros"
"""In the run folder. Only the member can tell no rows from no cases."""
_ALL_ZERO = Mistake(
    "zero-statistics",
    "all values are zero, so a job's totals would be those of the other members alone",
    "check that the script finds this member's data",
    caller="p2pfl.secure_sum",
)


def check_zeros(charter: Charter, statistics: Values, run: Path | None) -> None:
    """Raise `InvalidConfig` if only zeros would be sent from this `run`. Without one, as in a trial, warn."""
    if charter.shared is None or not charter.shared.sums_statistics or any(each.any() for each in statistics.values()):
        return
    if run is None:
        warn(_ALL_ZERO)
    elif not (run / OWN_STATISTICS).exists() and not (run / CONSENT_FILE).exists():
        raise InvalidConfig(f"{_ALL_ZERO}, or if the zeros are right, run touch {quoted(run / CONSENT_FILE)} first")
