"""Chooses the hints of a trial's job from what its copies have reported."""

import math
from collections.abc import Sequence

from p2pfl.core.terms.hints import TrialUpdate
from p2pfl.core.terms.series import Parameters
from p2pfl.trial.copies import Record


def common_names(federated: Sequence[Record]) -> dict[str, str]:
    """Return the first copy's digests, without those that another has been let through with."""
    first, *others = (record.names or {} for record in federated)
    return {name: digest for name, digest in first.items() if all(each.get(name, digest) == digest for each in others)}


def longest_update(records: Sequence[Record], parameters: Parameters, *, by_site: bool) -> tuple[TrialUpdate, ...]:
    """Return the longest update of any copy, or the median site's, which no single site's mistake can lengthen.

    There is none if the trial has ended inside a warm-up, after which updates can be hundreds of times as long.
    """
    updates = [record.longest_update for record in records if record.longest_update.length]
    if not updates or any(record.warms_up for record in records):
        return ()
    if by_site:
        updates.sort(key=lambda update: update.length / math.sqrt(update.steps or 1))
    chosen = updates[(len(updates) - 1) // 2] if by_site else max(updates)
    return (TrialUpdate.rounded(chosen.length, chosen.steps, parameters),)
