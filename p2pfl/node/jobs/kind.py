"""The contract for a kind of job. A new kind is one file with a subclass of `Kind`, and a line in `KINDS`.

A *job* is one training, study or vertical job in a consortium. A member proposes it, and each invited member approves
it: a person does that, or a *policy*, the member's rule for approving without a person. The *start* then fixes who
takes part, and each of these members signs the job and runs it in a process of its own.

A job's *terms* are the settings that members approve. With the list of members they form the job's own *charter*. Each
member's *standing peer* is the process that always runs. It keeps the *ledger*, the shared record of all these steps.

| who calls | what |
|---|---|
| the proposer's command | `draft`, or `draft_again` |
| anybody who shows or judges a job | `charter`, `name_of`, `judge`, `summary`, `scope`, `cost`, `describe` |
| the approver's command | `check` |
| a policy, in a process of its own | `check_terms`, `divergences` |
| the standing peer, under the ledger's lock, before it signs | `verify_members` |
| the standing peer, when a member is out of a job that runs | `can_finish` |
| the job's process | `verify_rows` if a policy has approved; `run` or `fetched`; after the end, `answerer` |
| commands and notebooks, after the end | `result`, `report` |

The standing peer imports the kind's file, and must stay small. So import torch, pandas, scipy and Arrow only inside the
methods that other processes call. Terms come from another member: the charter's class must bound and check them.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar, Generic, NamedTuple, Protocol

from p2pfl.core.charter import AnyCharter
from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.ids import PeerId
from p2pfl.core.settings import Settings, validate
from p2pfl.core.verdict import Judgment, Verdict
from p2pfl.crypto.keyring import Signer
from p2pfl.node.disk.home import Dataset, Home
from p2pfl.node.network.transport import DuplexStream, PeerTransport, StreamHandler

Values = Mapping[str, Any]
"""Plain values, as JSON has them."""


class JobFailed(P2pflError):
    """The job cannot succeed, so its process is not restarted. Any other error restarts it, up to three times.

    The message stays with this member, because it may hold data.
    """


class CannotStart(InvalidConfig):
    """Nothing that this member can do lets the job start, so its peer refuses it. All members see the message."""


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


@dataclass(frozen=True)
class EarlierJob:
    """Another job that somebody has signed, under any version of the consortium's charter.

    Attributes:
        id: the hash of its proposal.
        kind: its name in `KINDS`.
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
class Job(Generic[AnyCharter]):
    """A job as every invited member sees it.

    Attributes:
        id: the hash of its proposal, in hexadecimal.
        kind: its name in `KINDS`.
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

    def judgment(self) -> Judgment:
        """Return the verdict on the job's terms, for the fewest members with which it can run."""
        return kind_named(self.kind).judge(self.charter, self.min_members)

    def who(self) -> str:
        """Return who takes part, for `Summary.members`: "at least 2 of bank (proposes), shop, clinic"."""
        names = self.charter.names()
        listed = ", ".join(f"{name} (proposes)" if name == self.proposer else name for name in names)
        return listed if self.min_members == len(names) else f"at least {self.min_members} of {listed}"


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


@dataclass(frozen=True)
class Request:
    """What a proposer asks for.

    Attributes:
        kind: its name in `KINDS`.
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
    """

    kind: str
    values: Values
    beside: Path
    files: Path
    home: Home
    dataset: Dataset
    options: Any
    invited: tuple[str, ...]
    continues: Job[Any] | None
    tell: Callable[[str], None]
    min_members: int
    maybe_0_2: tuple[str, ...] = ()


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


class NoOptions(Settings):
    """The options of a kind whose approvers choose only a data set."""


class Kind(ABC, Generic[AnyCharter]):
    """A kind of job. Every method reports a fault as a `P2pflError` of one line.

    Attributes:
        charter_type: its subclass of `BaseCharter`.
        options: what an approver may give. `approve --id a --id b --consent trees --min-rows 10 --option k=v` gives
            `{"id": ["a", "b"], "consent": ["trees"], "min_rows": 10, "k": "v"}`.
        can_continue: whether `propose --continue` applies.
        shared_result: the file in the job's folder that is the same at all members, so that one that was away can fetch
            it; `digest_of` checks it. None for none.
    """

    charter_type: type[AnyCharter]
    options: ClassVar[type[Settings]] = NoOptions
    can_continue: ClassVar[bool] = False
    shared_result: ClassVar[str | None] = None

    @abstractmethod
    def draft(self, request: Request) -> tuple[str, Values]:
        """Return a title, and the terms: the keys that `charter_type` adds to `BaseCharter`, with all defaults."""

    def draft_again(self, request: Request, earlier: Job[AnyCharter]) -> tuple[str, Values]:
        """Return what `draft` does, for a job like an earlier one. `request.values` has only the changes."""
        raise InvalidConfig(f"job {earlier.id[:8]}: a job of the kind {request.kind} cannot be proposed again")

    def charter(self, values: Values, proposer: str, conditions: Mapping[str, Values]) -> AnyCharter:  # noqa: ARG002
        """Return the job's charter, the same at every member.

        Args:
            values: the terms, and the keys of `BaseCharter` from the consortium.
            proposer: the proposer's name.
            conditions: `Checked.conditions` of the members that take part, by name, unchecked; before the start, none.
        """
        return validate(self.charter_type, dict(values), "the job's terms")

    @abstractmethod
    def name_of(self, charter: AnyCharter) -> str:
        """Return the name in `KINDS` that these terms have. A proposal under another name is not valid."""

    def judge(self, charter: AnyCharter, min_members: int) -> Judgment:  # noqa: ARG002
        """Return what these terms can show of one person. Reads no file, and never runs a proposer's code."""
        return Judgment(Verdict.PEOPLE, "Nobody has judged what this kind of job reveals.")

    @abstractmethod
    def summary(self, job: Job[AnyCharter]) -> Summary:
        """Return the six lines, for the worst case of `job.min_members` members. Never runs a proposer's code."""

    def scope(self, job: Job[AnyCharter]) -> Scope:  # noqa: ARG002
        """Return what a policy must list to approve the job."""
        return Scope(needs_person="no policy approves this kind of job")

    def cost(self, charter: AnyCharter) -> Mapping[str, float]:  # noqa: ARG002
        """Return the job's privacy cost, such as `{"example": 2.0}`; empty without noise.

        A key is the unit that the noise protects, `member` or `example`, and its value is the epsilon. A study with
        noise adds two more keys; see `gossip/consortium/costs.py`.
        """
        return {}

    def divergences(self, charter: AnyCharter, orders: Sequence[int]) -> Mapping[int, float]:  # noqa: ARG002
        """Return the most that the job can cost one row, as a Renyi divergence of each order; empty without a bound."""
        return {}

    def gives_settings_to_task(self, charter: AnyCharter) -> bool:  # noqa: ARG002
        """Return whether the job's code gets the data set's settings from `peer.toml`, and may define its own.

        Otherwise the data set may have only the settings for reading a table.
        """
        return False

    def check_terms(self, job: OwnJob[AnyCharter]) -> Checked:  # noqa: ARG002
        """Check all that needs no data: the terms, the proposal's files, the options and the earlier jobs.

        A policy's answer follows from it, and the proposer sees that answer and its time. So it must never open the
        data set, or run a task's code on it.
        """
        return Checked(warnings=("this kind of job cannot be checked without reading rows",))

    @abstractmethod
    def check(self, job: OwnJob[AnyCharter]) -> Checked:
        """Check what `check_terms` does, and this member's data. A person reads the result."""

    def verify_rows(self, job: OwnJob[AnyCharter]) -> None:
        """Apply the guards that need the rows, to a job that a policy has approved. Called before each `run`.

        If this raises `InvalidConfig`, the job fails. No policy then approves a job on this data set, until a person
        has approved one.
        """

    def verify_members(self, job: OwnJob[AnyCharter]) -> None:
        """Check the final list of members before signing, also against `job.earlier()`. Must be quick.

        After an error the peer does not sign, and `p2pfl jobs` shows the message. The operator can refuse the job, or
        approve it again with other options. After `CannotStart` the peer refuses the job.
        """

    def consents(self, job: OwnJob[AnyCharter]) -> tuple[str, ...] | None:  # noqa: ARG002
        """Return this member's `--consent` options, to be recorded in its passport; None to record nothing.

        A passport is the file that proves who approved which terms of a job.
        """
        return None

    def can_finish(self, job: OwnJob[AnyCharter], remaining: Collection[str]) -> bool:
        """Return whether this member can still get a result, after all but `remaining` dropped out. Must be quick."""
        return len(remaining) == len(job.charter.members)

    @abstractmethod
    def run(self, job: OwnJob[AnyCharter], runtime: Runtime) -> Result:
        """Run the job in the main thread of its own process, and write its results into `job.folder`.

        It is called again after a crash or a restart of the peer, also if it had returned a moment before. SIGTERM asks
        it to stop, and ends the process unless the kind handles it.
        """

    def answerer(self, job: OwnJob[AnyCharter], runtime: Runtime) -> StreamHandler:  # noqa: ARG002
        """Return what serves the streams of `OwnJob.ask` from the job's members. Its process ends when it is idle."""
        raise InvalidConfig(f"a job of the kind {job.kind} answers no requests")

    @property
    def answers(self) -> bool:
        """Whether the kind has an `answerer`."""
        return type(self).answerer is not Kind.answerer

    def colluders(self, charter: AnyCharter) -> int:  # noqa: ARG002
        """Return how many members may lie together. `shared_result` is fetched only if more report its digest."""
        return 1

    def fetched(
        self, job: OwnJob[AnyCharter], result: Result, signer: Signer | None = None, *, reads_data: bool = True
    ) -> Result | None:
        """Complete the job's folder after the standing peer has fetched `shared_result` from another member.

        Return `result` with additions, such as this member's own figures, or None to leave it as it is.

        A process of the job calls this, with the member's keys. If that fails, the standing peer calls it again without
        `reads_data`, and then it must load neither data nor torch.
        """

    def digest_of(self, path: Path) -> str:
        """Return `Result.digest` of a file that another member sent as `shared_result`."""
        raise InvalidConfig(f"{path}: this kind of job has no shared result")

    @abstractmethod
    def result(self, job: OwnJob[AnyCharter]) -> Any:
        """Return what a notebook gets from a job that is done."""

    @abstractmethod
    def describe(self, job: OwnJob[AnyCharter]) -> list[str]:
        """Return the lines that `p2pfl jobs` prints about the result of a job that is done."""

    def report(self, job: OwnJob[AnyCharter], out: Path | None) -> list[Path]:  # noqa: ARG002
        """Write a report into the folder `out`, and return the files."""
        raise InvalidConfig(
            f"job {job.id[:8]} is of the kind {job.kind}, and has no report; `p2pfl jobs` shows its result"
        )


KINDS = {
    "training": "training.job",
    "vertical": "vertical.job",
    **dict.fromkeys(("describe", "crosstab", "compare", "correlation", "regression", "survival", "cox"), "study"),
    **dict.fromkeys(("mixed", "meta", "iv", "scorecard", "balance", "evaluate", "trees"), "study"),
}
"""The names in proposals and policies, each with the file in this folder whose `KIND` implements it.
That file is imported only when a job needs it."""


def kind_named(name: str) -> Kind[Any]:
    """Return a kind of job.

    Raises:
        InvalidConfig: this release does not know the kind.
    """
    if name not in KINDS:
        raise InvalidConfig(f"kind: {name!r} is not known to this release; the kinds are {', '.join(KINDS)}")
    kind: Kind[Any] = import_module(f"p2pfl.node.jobs.{KINDS[name]}").KIND
    return kind
