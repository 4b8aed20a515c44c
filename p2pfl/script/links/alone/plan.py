"""What `p2pfl run --alone` tells the script that it starts. It only reads the member's folder."""

import json
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import INPUTS_FILE
from p2pfl.core.text import counted, quoted
from p2pfl.node.consortium.client import ARRIVAL_SECONDS, POLL_SECONDS, Consortium
from p2pfl.node.disk.charter_file import CHARTER_FILE, render_charter
from p2pfl.node.disk.person_file import person_of_run
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.disk.store import read_text, write_atomic
from p2pfl.script.links.job_choice import is_for_scripts
from p2pfl.script.links.terms import Terms, read_terms, terms_of
from p2pfl.script.role import ALONE, OUTPUT

PLAN_FILE = "plan.json"


@dataclass(frozen=True)
class Plan:
    """One local run. Paths are absolute.

    Attributes:
        terms: the job's, with all of its rounds, because schedules and a trainer's steps per round follow from these.
        rounds: after so many rounds the loop ends.
        files: the folder of the files that the terms name.
        run: the job's run folder, which has the federated metrics once the job has begun.
        needs_persons: whether DP-SGD has to protect persons at this member.
        is_baseline: whether the script gets its own lists and buffers, as without p2pfl, in place of the job's.
    """

    member: str
    terms: Terms
    rounds: int
    files: str
    run: str
    needs_persons: bool = False
    is_baseline: bool = False

    def save(self, folder: Path) -> dict[str, str]:
        """Write the plan into a new folder, and return the environment variables that make a script follow it."""
        output = folder.absolute() / "output"
        output.mkdir()
        write_atomic(folder / PLAN_FILE, json.dumps(asdict(self)).encode())
        return {ALONE: str(folder.absolute()), OUTPUT: str(output)}


def read_plan(folder: Path) -> Plan:
    values = json.loads(read_text(folder / PLAN_FILE, "the plan of p2pfl run --alone"))
    return Plan(**values | {"terms": Terms(**values["terms"])})


def plan_for(consortium: Consortium, job: str | None, rounds: int | None) -> Plan:
    """Return the plan for a job, which need not be approved, or with None for the charter's own training.

    Raises:
        InvalidConfig: the job needs no script, has fewer `rounds`, or its files are not here.
    """
    if job is None:
        home = consortium.file.home
        files = home.charter_path.parent.absolute()
        run = home.run_path
        terms = read_terms(home.charter_path.absolute())
        person = person_of_run(home, terms.charter)
    else:
        opened = consortium.job(job).terms()
        if not is_for_scripts(opened.charter):
            raise InvalidConfig(f"job {job[:8]} trains no script; name one that was proposed with --like TRIAL")
        files = opened.files.absolute()
        run = opened.folder / RUN_FOLDER
        person = opened.person
        _await_file(consortium, files / opened.charter.model.file, "initial model")
        if opened.charter.model.inputs is not None:
            _await_file(consortium, files / INPUTS_FILE, "list of inputs")
        terms = terms_of(render_charter(opened.charter), files / CHARTER_FILE)
        terms = replace(terms, is_continued=opened.continues is not None)
    most = terms.charter.training.rounds
    if rounds is not None and rounds > most:
        raise InvalidConfig(f"--rounds {rounds}: the job has {counted(most, 'round')}; leave it out to run all of them")
    is_baseline = rounds is None and not terms.has_trained_model
    return Plan(
        consortium.name, terms, rounds or most, str(files), str(run.absolute()), person is not None, is_baseline
    )


def _await_file(consortium: Consortium, path: Path, what: str) -> None:
    until = time.monotonic() + ARRIVAL_SECONDS
    while not path.exists() and consortium.peer.is_serving and time.monotonic() < until:
        time.sleep(POLL_SECONDS)
    if not path.exists():
        raise InvalidConfig(
            f"the job's {what} is not here; while the job is open, p2pfl serve "
            f"{quoted(consortium.file.home.path)} fetches it, so try again later"
        )
