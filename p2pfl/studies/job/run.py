"""Builds the protocol machine that runs a study at this member, and keeps its answers in the job's folder.

A *study* is a statistical analysis of all members' rows. Most studies consist of masked sums (`StudyMachine`); some
compute on secret shares (`SharesMachine`). The job's *charter* is the description that all members have approved.

When a member crashes, the study starts again, so a member may compute more than one answer. Each is stored as an
*ending*, under its *chain*: a hash of the run that led to it. In the end, the members agree on one chain. The files
are:

    endings/CHAIN   the number of sums, a line feed, and JSON: the answer, or `no_answer` with the reason
    chain.txt       the agreed chain, in hexadecimal
"""

import json
import os
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from p2pfl.core.ids import Round
from p2pfl.core.upload_log import Answered, Record
from p2pfl.crypto.suite import suite
from p2pfl.gossip.exact_sum.machine import StudyMachine
from p2pfl.gossip.exact_sum.party import Party
from p2pfl.mpc.study import NoAnswer, StudyMember, Sums
from p2pfl.node.disk.store import write_atomic
from p2pfl.node.disk.table_warnings import keep_table_warnings, table_warnings
from p2pfl.node.jobs.kind import JobFailed, OwnJob, Runtime
from p2pfl.studies.answer import Answer
from p2pfl.studies.catalog import StudyCharter
from p2pfl.studies.job.noise import OwnSums, noisy_sums
from p2pfl.studies.job.rows import count_start, prepared_rows, with_model_in
from p2pfl.studies.job.shares import SECRET_FILE, secret_of_draws, verify_engine
from p2pfl.studies.protocol.shares_machine import SharesMachine

ENDINGS_FOLDER = "endings"
CHAIN_FILE = "chain.txt"
COST_FACTOR = 16
"""A computation runs in a thread if its input is above a size that was chosen for training. A study takes longer for
the same bytes, so its table counts as this many times its size."""


def study_machine(job: OwnJob[StudyCharter], runtime: Runtime) -> StudyMachine | SharesMachine:
    """Read this member's rows, record on disk that the study starts once more, and return its machine."""
    charter = job.charter
    verify_engine(job)
    study = charter.study
    # `rho` is the budget of differential privacy. Without one, the sums get no noise.
    attempt = _exact_sums(job) if charter.rho is None else noisy_sums(job, charter.rho)

    def run_study(member: StudyMember) -> Sums[bytes]:
        """Run the study as a generator, which the machine drives from sum to sum; return the ending as JSON."""
        try:
            answer = yield from attempt.begin(member)
            keep_table_warnings(job.folder, answer.own_warnings)
            ending: dict[str, Any] = answer.to_json(models=True)
        except NoAnswer as error:  # All members reach the same refusal, and agree on it as on an answer.
            ending = {"no_answer": str(error)}
        return json.dumps(ending, allow_nan=False).encode()

    names = dict(zip(charter.roster(), charter.names(), strict=True))
    me = charter.roster()[charter.names().index(job.member)]
    size = COST_FACTOR * attempt.table_bytes
    party = Party(charter.hash(), me, names, study.min_rows, start=attempt.start, table_bytes=size)
    cipher_suite = suite(charter.security.suite)
    earlier = endings_in(job.folder)
    if attempt.secret is None:  # Only a study on shares has a secret.
        return StudyMachine(party, cipher_suite, run_study, os.urandom, earlier, runtime.progress)
    return SharesMachine(
        party,
        cipher_suite,
        run_study,
        os.urandom,
        colluders=study.colluders,
        secret=attempt.secret,
        earlier=earlier,
        tell=runtime.progress,
    )


def _exact_sums(job: OwnJob[StudyCharter]) -> OwnSums:
    """Read this member's rows for a study without noise, record the start, and return what this attempt needs."""
    study = with_model_in(job.charter.study, job.files)
    prepared, _ = prepared_rows(job, job.charter.study, job.charter.columns)
    keep_table_warnings(job.folder, prepared.warnings)  # also if the study ends without an answer
    # A study on shares derives its random draws from a secret, so that a restart repeats them. The secret is written
    # before the first start is recorded: a later start that finds none then knows that it was lost.
    secret = secret_of_draws(job.folder, prepared.rows) if study.on_shares else None
    table_bytes = sum(column.values.nbytes for column in prepared.rows.values())
    earlier_starts = count_start(job, prepared)
    return OwnSums(
        begin=partial(study.run, prepared=prepared), start=earlier_starts, table_bytes=table_bytes, secret=secret
    )


def keep_agreed(folder: Path, answer: Answered) -> None:
    """Write down on which answer all have agreed. The study never starts again, so its secret is deleted."""
    write_atomic(folder / CHAIN_FILE, answer.chain.hex().encode())
    (folder / SECRET_FILE).unlink(missing_ok=True)


def endings_in(folder: Path) -> list[Answered]:
    """Return the answers that `keep_ending` has written."""
    return [_ending(path) for path in (folder / ENDINGS_FOLDER).glob("[0-9a-f]" * 64)]


def keep_ending(folder: Path, record: Record) -> None:
    """Write a record of the machine to disk if it is an ending (`Answered`), and ignore it otherwise."""
    if isinstance(record, Answered):
        (folder / ENDINGS_FOLDER).mkdir(exist_ok=True)
        write_atomic(folder / ENDINGS_FOLDER / record.chain.hex(), b"%d\n%s" % (record.round, record.answer), 0o600)


def _ending(path: Path) -> Answered:
    """Read the file of an ending. `Answered.round` is the number of sums that the study took."""
    sum_count, _, answer = path.read_bytes().partition(b"\n")
    return Answered(Round(int(sum_count)), bytes.fromhex(path.name), answer)


def agreed_answer(job: OwnJob[StudyCharter]) -> Answer:
    """Return this member's answer under the chain on which all have agreed."""
    try:
        chain = bytes.fromhex((job.folder / CHAIN_FILE).read_text())  # so only hex digits enter the path
        ending = _ending(job.folder / ENDINGS_FOLDER / chain.hex())
        values = json.loads(ending.answer)
    except (OSError, ValueError) as error:
        raise JobFailed(f"{job.folder}: this member's copy of the answer is lost; ask another member for it") from error
    if "no_answer" in values:
        raise JobFailed(values["no_answer"])
    answer = replace(Answer.from_json(values), sums=ending.round, chain=ending.chain.hex())
    answer = answer.with_own_warnings(map(str, table_warnings(job.folder)))
    return replace(answer, members=job.charter.names(), datasets=dict(job.datasets))
