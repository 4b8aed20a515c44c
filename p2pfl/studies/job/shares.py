"""What a member is told, checks and stores before a study on secret shares. `kind.py` and `run.py` call it.

Such a study trains boosted trees. Each member splits its values into random shares, and sends them to a few members,
the *holders*, who compute on them. If there are two holders, a third member is their *dealer*, who supplies the
randomness for multiplications. These roles go to the first members in the charter's order (`mpc/shares/gates.py`).
"""

import hashlib
import math
import os
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.shares.gates import Roles, roles_among
from p2pfl.node.disk.store import KEY_MODE, write_atomic
from p2pfl.node.jobs.kind import Job, JobFailed
from p2pfl.studies.catalog import StudyCharter
from p2pfl.studies.disclosure import fewest_members
from p2pfl.studies.job.history import read_own_rows
from p2pfl.studies.rows import Rows

ENGINE = 1
"""The version of the protocol on shares, as the charter names it."""
SHOWN_WITHOUT_ENGINE = "As p2pfl 0.2 ran it: all histograms, from which whole rows can be rebuilt"
"""What the others have learnt from a study whose charter names no engine."""
SECRET_FILE = "draws.secret"  # noqa: S105 - the name of a file
"""Holds the secret of `secret_of_draws`, followed by a hash of the member's rows. It is in the job's folder until all
members have agreed on an answer."""
SECRET_BYTES = 32


def verify_engine(job: Job[StudyCharter]) -> None:
    """Refuse a study that its proposer would run without shares."""
    if job.charter.lacks_engine():
        raise InvalidConfig(
            f"{job.proposer} proposed these trees with p2pfl 0.2, which shows whole rows; "
            f"{job.proposer} and all other members must upgrade, and then they must be proposed anew"
        )


def what_is_sent(job: Job[StudyCharter]) -> str:
    """Return the sentences of a proposal that say who gets this member's shares, and who can read them."""
    names = job.charter.names()
    colluders = job.charter.study.colluders
    roles = _roles(job)
    holders = ", ".join(names[: roles.holders])
    sentences = ["Masked sums, and secret shares by an engine that nobody outside has audited."]
    if roles.dealer is None:
        sentences.append(f"The holders of the shares are {holders}.")
    else:
        sentences.append(f"The holders of the shares are {holders}, and their dealer is {names[roles.dealer]}.")
    if job.min_members < len(names):  # The job may run without some members, whose roles then go to the next ones.
        sentences.append("If one of them does not take part, the later names move up.")
    if roles.dealer is not None:
        sentences.append("Any two of these three together can read single rows.")
    elif roles.holders < len(names):
        sentences.append("All holders together can read single rows.")
    if job.min_members < fewest_members(colluders):
        sentences.append(
            f"With {job.min_members} members, the others can work out this member's number of rows, their total "
            "weight, and the target's classes or its mean and deviation."
        )
    return " ".join(sentences)


def cost_warnings(job: Job[StudyCharter]) -> list[str]:
    """Return a warning if more than two members hold shares, since the work grows with the pairs of holders."""
    holders = _roles(job).holders
    if job.charter.engine is None or holders <= 2:
        return []
    return [
        f"{holders} members hold shares, which takes over {math.comb(holders, 2)} times the work of two members "
        "alone; --colluders 1 is far faster"
    ]


def _roles(job: Job[StudyCharter]) -> Roles:
    """Return who holds shares and who deals, if all members take part."""
    # Every member sees the same holders and dealer, so the first one's view will do.
    return roles_among(place=0, members=len(job.charter.names()), colluders=job.charter.study.colluders)


def secret_of_draws(folder: Path, rows: Rows) -> bytes:
    """Return the secret seed of this member's row sampling. It is created and stored before the job's first start.

    Each step of boosting uses a random sample of the rows. If the job is started again, as after a crash, it must draw
    the same samples. Otherwise the members would see a second model, and two models show more of the rows than one.
    Rows are sampled by position, so they must also be the same rows in the same order.

    Raises:
        JobFailed: the job has started before, and the secret is lost or the rows are others.
    """
    path = folder / SECRET_FILE
    rows_hash = hashlib.sha256()
    for name in sorted(rows):
        rows_hash.update(rows[name].values.tobytes())
    record = read_own_rows(folder)  # It counts how often the job has started.
    is_first_start = record is None or not record.starts
    if is_first_start:
        write_atomic(path, os.urandom(SECRET_BYTES) + rows_hash.digest(), KEY_MODE)
    content = path.read_bytes() if path.exists() else b""
    if len(content) != SECRET_BYTES + rows_hash.digest_size:
        raise JobFailed(f"{path}: is lost or damaged, and a second model would show more of the rows; propose it anew")
    if content[SECRET_BYTES:] != rows_hash.digest():
        raise JobFailed(
            "the rows have changed since the study began, or their order has; two models would show more of them. "
            "Propose it anew"
        )
    return content[:SECRET_BYTES]
