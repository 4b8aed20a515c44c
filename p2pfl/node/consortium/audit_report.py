"""The report of an audit, which `audit.py` fills in and `p2pfl verify` prints.

The audited file has a member's whole *ledger*, the log of signed entries about jobs, or the *passport* of one job. It
also has the *versions* of the consortium's charter. A version's *code* is its fingerprint, which the auditor must get
from a member. To *name a result* is to state its digest in the ledger.
"""

from dataclasses import dataclass, field

from p2pfl.core.verdict import Judgment
from p2pfl.node.jobs.kind_outputs import Summary


@dataclass
class Audit:
    """What a file proves. Its hashes and signatures are valid.

    Attributes:
        consortium: the consortium's name.
        sealed_by: the member that wrote the file.
        members: the members of each version, by its number.
        codes: the codes that the auditor must still compare, by version. A version needs none if the next one is in the
            file, since that contains its hash.
        entries: the number of entries.
        jobs: the number of jobs in each state.
        notes: what is unusual, and can have an honest cause.
        findings: what only a member that broke the rules, or an incomplete copy, explains.
        job: for a passport, the job's id, kind, title, note and result. The fields up to `datasets` are about that job.
        summary: what the job reads, sends and reveals, as approvers were shown it.
        judgment: what its terms can reveal about one person.
        approvals: who approved its terms, and whether a `person` or a `policy` did.
        named_by: the members that name the same result as the one that wrote the file.
        files: for each exported file, what has been checked.
        datasets: each member's own name for the data set that it gave.
        people: the decisions for which the member that wrote the file names a person: `job`, `type` and `person`.
        consents: what that member says it gave with `--consent`; None unless it is a partner in vertical trees,
            or in a job with `--partner-reasons`.
        rounds: for a training, in how many rounds each member states that it took part: `least` to `most` of `rounds`.
    """

    consortium: str
    sealed_by: str
    members: dict[int, tuple[str, ...]]
    codes: dict[int, str]
    entries: int
    jobs: dict[str, int]
    notes: list[str] = field(default_factory=list)
    findings: list[str] = field(default_factory=list)
    job: dict[str, str] | None = None
    summary: Summary | None = None
    judgment: Judgment | None = None
    approvals: dict[str, str] = field(default_factory=dict)
    named_by: tuple[str, ...] = ()
    files: dict[str, str] = field(default_factory=dict)
    datasets: dict[str, str] = field(default_factory=dict)
    people: list[dict[str, str]] = field(default_factory=list)
    consents: tuple[str, ...] | None = None
    rounds: dict[str, dict[str, int]] = field(default_factory=dict)
