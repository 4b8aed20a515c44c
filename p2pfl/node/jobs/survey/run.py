"""The process of a survey: waits for the script's values, sums the members' tables, and reads the union."""

import os
import time
from hashlib import sha256

from p2pfl.core.causes import Cause, caused_by
from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.core.ids import PeerId
from p2pfl.core.inputs import Lists
from p2pfl.core.survey import SurveyCharter, lists_content
from p2pfl.crypto.keyring import Signer
from p2pfl.crypto.suite import suite
from p2pfl.crypto.union_table import Table, Unreadable
from p2pfl.gossip.exact_sum.party import Party
from p2pfl.gossip.sharing.named_sum import Summing
from p2pfl.gossip.sharing.statistics import StatisticsMachine
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.disk.shared_values import OWN_STATISTICS, TOTALS, Values, next_start, read_values, write_values
from p2pfl.node.jobs.kind import JobFailed, OwnJob, Runtime
from p2pfl.node.jobs.machine_job import run_machine
from p2pfl.node.jobs.survey.entries import lists_in, table_of
from p2pfl.node.jobs.survey.files import AGREED, OVERFLOWED, own_values, step_for
from p2pfl.node.monitoring.status_file import WAITS_FOR_SCRIPT

POLL_SECONDS = 0.1
PATIENCE = 14 * 86_400.0
"""Seconds that the sum waits for the others' scripts, which people start by hand. An approval lasts as long."""
_TABLE = "table"


def surveyed(job: OwnJob[SurveyCharter], runtime: Runtime) -> bytes:
    """Return the content of the file with the union of all members' lists.

    Raises:
        JobFailed: the total cannot be read.
        RoundFailed: the sum has failed, and may be tried again.
    """
    while (own := own_values(job.folder)) is None:
        runtime.progress(WAITS_FOR_SCRIPT)
        time.sleep(POLL_SECONDS)
    runtime.progress("waits for the other members' scripts")
    total = _total(job, runtime, own_table(job, own, runtime.signer))
    return result_content(job, total)


def result_content(job: OwnJob[SurveyCharter], total: Table) -> bytes:
    """Return the union with a salt that only the job's members know, since the whole consortium sees its hash."""
    return lists_content(union_of(job, total), salt=sha256(total.astype("<i8").tobytes()).hexdigest())


def own_table(job: OwnJob[SurveyCharter], own: Lists, signer: Signer) -> Table:
    """Return the table that this member sends in every attempt. It is on the disk before the first."""
    path = job.folder / RUN_FOLDER / OWN_STATISTICS
    if (stored := read_values(path)) is not None:
        return stored.values[_TABLE]
    # From the member's key, so that a folder from a backup does not draw new multipliers either.
    salt = bytes.fromhex(job.id)
    secret = suite(job.charter.security.suite).hkdf(signer.identity.seed(), salt, b"p2pfl/survey-table/1", 32)
    table = table_of(own, job.charter.survey, salt, secret)
    write_values(path, {_TABLE: table}, {})
    return table


@caused_by(Cause.MEMBERS)
def _total(job: OwnJob[SurveyCharter], runtime: Runtime, table: Table) -> Table:
    charter = job.charter
    run = job.folder / RUN_FOLDER
    earlier = read_values(run / TOTALS)
    if earlier is not None and (job.folder / AGREED).exists():
        return earlier.values[_TABLE]
    names = dict(zip(charter.roster(), charter.names(), strict=True))
    me = PeerId(runtime.signer.identity.peer_id)
    party = Party(charter.hash(), me, names, start=next_start(run), patience=PATIENCE)

    def store(chain: bytes, totals: Values) -> None:
        write_values(run / TOTALS, totals, {"chain": chain.hex()})

    machine = StatisticsMachine(
        Summing(party, suite(charter.security.suite), os.urandom),
        lambda: {_TABLE: table},
        store,
        None if earlier is None else bytes.fromhex(earlier.about["chain"]),
    )
    try:
        run_machine(job, runtime, machine)
    except RoundFailed as error:  # Its advice is for a training's script.
        raise RoundFailed(f"the survey's sum has failed: {str(error).partition(';')[0]}") from error
    stored = read_values(run / TOTALS)
    if stored is None or bytes.fromhex(stored.about["chain"]) != machine.agreed_chain:
        raise RoundFailed("the survey's sum has failed: members have restarted during it")
    (job.folder / AGREED).touch()
    return stored.values[_TABLE]


def union_of(job: OwnJob[SurveyCharter], total: Table) -> Lists:
    """Read the total. All members have the same, so a failure shows nothing of this one. Raises `JobFailed`."""
    terms = job.charter.survey
    try:
        return lists_in(total, terms, bytes.fromhex(job.id))
    except Unreadable as error:
        (job.folder / OVERFLOWED).touch()
        raise JobFailed(
            f"the members' values take more entries than size = {terms.size}, unless a member has damaged the sum; "
            f"{step_for(terms.size + 1)}"
        ) from error
    except Malformed as error:
        raise JobFailed(f"{error}; check that all members run the same script, on columns without ids") from error
