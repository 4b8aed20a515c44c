"""The script that a training or a survey carries: its check before an approval, and its lines in the summary."""

from collections.abc import Iterator
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import SCRIPT_FILE, ScriptPack, ScriptTerms
from p2pfl.node.disk.script_files import missing_packages, read_pack
from p2pfl.node.jobs.kind import Fact, Job

_NAMED_FILES = 12


def script_terms(charter: object) -> ScriptTerms | None:
    """Return the terms of the script that a job of any kind carries; None if it carries none."""
    return getattr(charter, "script", None)


def script_of(job: Job[Any]) -> ScriptPack | None:
    """Return the script that a job carries, if any. Nothing of it is imported or run.

    Raises:
        InvalidConfig: its file is not here, is not the one that the ledger names, or breaks a rule.
    """
    if (terms := script_terms(job.charter)) is None:
        return None
    # The proposal is signed, while the terms come from a file that could have been changed along with the script.
    if job.proposal is not None:
        proposed = job.proposal.files.get(SCRIPT_FILE)
        if proposed is None or proposed.sha256 != terms.sha256:
            raise InvalidConfig(f"the proposal's file {SCRIPT_FILE} is not the one that its settings name; refuse it")
    return read_pack(job.files / SCRIPT_FILE, terms.sha256)


def package_warnings(job: Job[Any]) -> tuple[str, ...]:
    """Return a line if this Python lacks a package of the job's script. Raises as `script_of`."""
    pack = script_of(job)
    if pack is None or not (missing := missing_packages(pack)):
        return ()
    return (f"the job's script needs packages that are missing here; install them: {', '.join(map(str, missing))}",)


def script_facts(job: Job[Any]) -> Iterator[Fact]:
    """Yield the line `code` of a job that carries its script."""
    try:
        pack = script_of(job)
    except InvalidConfig:  # An approval refuses such a job, and says why.
        pack = None
    listed = _listed([SCRIPT_FILE] if pack is None else list(pack.files))
    own = f"; each site needs its own: {_listed(list(pack.own_modules))}" if pack and pack.own_modules else ""
    runs = f"{job.proposer}'s script runs with your rights, and can read your key"
    yield Fact("code", "code", f"{runs}; read it first: {listed} (SHA-256 {job.charter.script.sha256}){own}", True)


def _listed(names: list[str]) -> str:
    return ", ".join(names[:_NAMED_FILES]) + (f", … ({len(names)})" if names[_NAMED_FILES:] else "")
