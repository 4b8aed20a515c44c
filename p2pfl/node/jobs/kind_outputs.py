"""What the methods of a kind of job return. `Kind`, in `kind.py`, is the contract for such a kind.

A *job* is one training, study or vertical job in a consortium. Each invited member approves it: a person does that, or
a *policy*, the member's rule for approving without a person. The *ledger* is the members' shared record of all jobs.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from p2pfl.node.jobs.kind_inputs import Values


class Summary(NamedTuple):
    """The six lines that a person reads before approving. Each is a plain sentence or two, without its heading."""

    reads: str
    sends: str
    others_learn: str
    noise: str
    code: str
    members: str


@dataclass(frozen=True)
class Scope:
    """What a policy must list to approve a job.

    Attributes:
        columns: the columns that the job reads; None if it may read anything.
        tasks: the SHA-256 of each file of code that it runs.
        expressions: its filters, groupings and cuts, word for word.
        needs_person: why no policy may approve it, whatever its verdict; empty if one may.
        rounds, steps, parameters: a training's rounds, its local steps in all of them, and the size of its model.
        epsilon: the privacy budget of a study with noise; None for any other job. Such a study reads its table by
            stricter rules.
    """

    columns: tuple[str, ...] | None = None
    tasks: tuple[str, ...] = ()
    expressions: tuple[str, ...] = ()
    needs_person: str = ""
    rounds: int = 0
    steps: int = 0
    parameters: int = 0
    epsilon: float | None = None


@dataclass(frozen=True)
class Checked:
    """What the check of a member's own data found.

    Attributes:
        notes: lines for the approver, such as the number of rows.
        warnings: lines that a person must read. With any from `Kind.check_terms`, no policy approves.
        conditions: goes into the approval, so **every member of the consortium sees it**, and from there into
            `Kind.charter`. At most 4 KiB as JSON.
    """

    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    conditions: Values = field(default_factory=dict)


@dataclass(frozen=True)
class Result:
    """How a job ended well at one member. All of it goes into the ledger, where every member sees it.

    Attributes:
        digest: names the result: 32 bytes, in hexadecimal. Members with the same result give the same.
        rounds: how many rounds, sums or steps it took.
        figures: at most 16 numbers that this member publishes.
        digests: at most 3 further hashes that it publishes.
    """

    digest: str
    rounds: int = 0
    figures: Mapping[str, float] = field(default_factory=dict)
    digests: Mapping[str, str] = field(default_factory=dict)
