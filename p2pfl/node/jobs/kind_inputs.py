"""What the methods of a kind of job are given. `Kind`, in `kind.py`, is the contract for such a kind.

A *job* is one training, study or vertical job in a consortium. A member proposes it, and the invited members approve
it. Its *start* then fixes who takes part, and these sign its *charter*: the agreed settings with the list of members.
Each member's *standing peer* is the process that always runs. It keeps the *ledger*, the shared record of these steps.

A proposal is drafted from a `Request`. From then on it is a `Job`, and at a member that approves it an `OwnJob`. The
process that runs it also gets a `Runtime`.
"""

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Generic, Protocol

from p2pfl.core.charter import AnyCharter
from p2pfl.core.ids import PeerId
from p2pfl.crypto.keyring import Signer
from p2pfl.node.disk.dataset import Dataset
from p2pfl.node.disk.home import Home
from p2pfl.node.network.transport import DuplexStream, PeerTransport

Values = Mapping[str, Any]
"""Plain values, as JSON has them."""


@dataclass(frozen=True)
class Request:
    """What a proposer asks for.

    Attributes:
        kind: its name in `kind_names()`.
        values: the job's file, or the command's options, without the keys that all kinds have.
        beside: the folder in which to look for files that `values` names.
        files: an empty folder. All plain files that `Kind.draft` writes there go to the invited members.
        home: the proposer.
        dataset: its data set.
        options: as in `OwnJob`. A proposer approves its own job.
        invited: the names of all who are invited, the proposer too.
        continues: the job with whose model this one begins; None for none.
        tell: prints a line for the proposer.
        min_members: the fewest members with which the job may start.
        maybe_0_2: the invited members that may still run release 0.2 of p2pfl, and so lack newer features. A member
            counts as such until its peer has contacted this one with a later release.
        releases: the release of p2pfl that each member has last named; members that were never reached are missing.
    """

    kind: str
    values: Values
    beside: Path
    files: Path
    home: Home
    dataset: Dataset
    options: Any
    invited: tuple[str, ...]
    continues: "Job[Any] | None"
    tell: Callable[[str], None]
    min_members: int
    maybe_0_2: tuple[str, ...] = ()
    releases: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Job(Generic[AnyCharter]):
    """A job as every invited member sees it.

    Attributes:
        id: the hash of its proposal, in hexadecimal.
        kind: its name in `kind_names()`.
        charter: before the start, a draft with all who are invited; after it, with those who take part.
        proposer: the name of the member that proposed it. It always takes part.
        min_members: the fewest members with which it can run; after the start, their number.
        continues: the id of the job with whose model it begins; None for none.
        folder: the job's own folder at this member. The proposal's files are in `files`.
        datasets: the members that take part, each with its own name for the data set that it gives; empty before the
            start.
    """

    id: str
    kind: str
    charter: AnyCharter
    proposer: str
    min_members: int
    continues: str | None
    folder: Path
    datasets: Mapping[str, str] = field(default_factory=dict, kw_only=True)

    @property
    def files(self) -> Path:
        """The folder with the files that `Kind.draft` wrote. Their hashes were checked when they arrived."""
        return self.folder / "files"

    def who(self) -> str:
        """Return who takes part, for `Summary.members`: "at least 2 of bank (proposes), shop, clinic"."""
        names = self.charter.names()
        listed = ", ".join(f"{name} (proposes)" if name == self.proposer else name for name in names)
        return listed if self.min_members == len(names) else f"at least {self.min_members} of {listed}"


@dataclass(frozen=True)
class EarlierJob:
    """Another job that somebody has signed, under any version of the consortium's charter.

    Attributes:
        id: the hash of its proposal.
        kind: its name in `kind_names()`.
        datasets: its members, each with its own name for the data set that it gave.
        is_own: whether this member has signed it. If not, its folder may not exist.
        folder: its folder at this member.
        result: its `Result.digest` as this member has reported it, or else as most others have; None if nobody has.
        is_forgotten: whether this member has signed it, and its folder was deleted or is from a backup made before the
            job ran. A guard that counts on that folder must then assume the worst.
        is_noisy_study: whether this member has approved it as a study with noise.
    """

    id: str
    kind: str
    datasets: Mapping[str, str]
    is_own: bool
    folder: Path
    result: str | None = None
    is_forgotten: bool = False
    is_noisy_study: bool = False


@dataclass(frozen=True)
class OwnJob(Job[AnyCharter]):
    """A job with what this member brings to it.

    Attributes:
        home: the member.
        dataset: the data set that the approver chose.
        options: what else the approver gave, as an instance of `Kind.options`. It stays with this member.
        earlier: returns the other jobs that somebody has signed, in the order in which this member learned of them.
        is_open: given a job's id, returns whether that job runs at this member, or may still start.
        ask: `async with job.ask("shop") as stream` reaches that member's `Kind.answerer` after the job has ended. Both
            members' peers must be up; else it raises `Unreachable`.
        first_version: the version of the consortium's charter with which this member's ledger begins. `earlier` knows
            no job from before it.
        has_refused: reads the ledger, and returns whether a member has refused this job. Any thread may call it.
    """

    home: Home
    dataset: Dataset
    options: Any
    earlier: Callable[[], tuple[EarlierJob, ...]]
    is_open: Callable[[str], bool]
    ask: Callable[[str], AbstractAsyncContextManager[DuplexStream]]
    first_version: int = 1
    has_refused: Callable[[str], bool] = lambda _: False

    @property
    def member(self) -> str:
        """The name of this member."""
        return self.home.config.name

    def addresses(self) -> dict[PeerId, tuple[str, ...]]:
        """Return the other members with their addresses, as `p2pfl.node.driver.Driver` takes them."""
        return {PeerId(each.peer_id): each.addresses for each in self.charter.members if each.name != self.member}


class Progress(Protocol):
    """Says how far a job is, for `p2pfl jobs` and the page. It is cheap, and may be called from any thread."""

    def __call__(self, text: str, done: int = 0, total: int = 0) -> None:
        """Note what the job does now, and that `done` of `total` steps are made; 0 if the total is unknown."""


@dataclass(frozen=True)
class Runtime:
    """What a job's process gets from the standing peer.

    Attributes:
        transport: connections to the job's members. They go through the standing peer, which listens for the job, so
            call `transport.run` without addresses.
        signer: the member's keys.
        progress: see `Progress`.
        second_transport: a separate set of such connections, for a job that runs two protocols in a row.
        dropped_out: reads the ledger, and returns the members whose part in the job has ended without a result.
    """

    transport: PeerTransport
    signer: Signer
    progress: Progress
    second_transport: PeerTransport | None = None
    dropped_out: Callable[[], set[str]] = set
