"""Says so if a trial's local-only and federated figures may be in two units."""

from collections.abc import Sequence

from p2pfl.core.text import printable
from p2pfl.script.units import other_unit_text
from p2pfl.trial.copies import Record
from p2pfl.trial.results import NOT_COMPARABLE


def unit_warnings(local: Sequence[Record], federated: Sequence[Record], *, by_site: bool) -> list[str]:
    """Compare each peer's two copies. Without sites, the trial judges by centralized, which has the totals of all."""
    for alone, joint in zip(local, federated, strict=False):
        if alone.unit is not None and joint.unit is not None and not alone.unit.equals(joint.unit):
            text = other_unit_text(printable(alone.unit.metric))
            return [f"{NOT_COMPARABLE}: {text}" if by_site else text]
    return []
