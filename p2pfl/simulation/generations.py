"""The generations of terms: what each release has added to the charters of new jobs.

A simulated `Case` names a release, and gets the terms up to that one. To add a term, add a row to `TERMS`. A test
compares the newest generation with what `propose` writes. Rows of past releases stay, because saved cases name them.
"""

from collections.abc import Callable
from typing import NamedTuple

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.gossip.group.feasibility import last_sum_faults


class Term(NamedTuple):
    """A dotted key that new charters have since a release, if it `applies` to them. Timeouts are scaled down."""

    release: str
    key: str
    value: object
    applies: Callable[[Charter], bool] = lambda _: True

    def added_to(self, charter: Charter) -> Charter:
        """Return the charter with this term, if that applies to it."""
        if not self.applies(charter):
            return charter
        section, _, key = self.key.partition(".")
        value = getattr(charter, section).model_copy(update={key: self.value}) if key else self.value
        return charter.model_copy(update={section: value})


def _can_have_last_sum(charter: Charter) -> bool:
    return charter.allows_last_sum and not last_sum_faults(charter.size, charter.averaging)


TERMS = (
    Term("0.4.0", "deadlines.training", 24.0, lambda charter: not charter.averaging.is_graph),
    Term("0.5.0", "deadlines.training", 24.0),
    Term("0.5.0", "averaging.stars", "filled", lambda charter: charter.averaging.can_fill_stars),
    Term("0.6.0", "deadlines.training", 80.0),  # Ten rounds: members can end a void round several outages apart.
    Term("0.6.0", "deadlines.reconnect", 12.0),
    Term("0.6.0", "forwarding", value=True),
    Term("0.6.0", "averaging.last_sum", value=True, applies=_can_have_last_sum),
    Term("0.7.0", "averaging.join", value=True, applies=_can_have_last_sum),
    # Real charters have had these two for longer, but the saved cases of earlier generations ran without them.
    Term("0.6.0", "deadlines.absent", 86400.0),
    Term("0.6.0", "averaging.weight_classes", 4),
    Term("0.10.0", "averaging.trained_only", value=True, applies=lambda charter: charter.has_secret_updates),
)
"""Oldest first. A row sees the terms above it, and may replace them."""
OLDEST = "0.3.0"
"""It has none of `TERMS`. For still older charters, a case also sets `combined`."""
RELEASES = (OLDEST, *dict.fromkeys(term.release for term in TERMS))
NEWEST = RELEASES[-1]


def is_up_to(release: str, last: str) -> bool:
    """Return whether a generation is `last` or an earlier one.

    Raises:
        InvalidConfig: there is no such generation.
    """
    for name in (release, last):
        if name not in RELEASES:
            raise InvalidConfig(f"no generation of terms is named {name}; there are {', '.join(RELEASES)}")
    return RELEASES.index(release) <= RELEASES.index(last)
