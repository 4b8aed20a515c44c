"""What `p2pfl status` prints of a member that takes jobs, and the step that it advises."""

from collections.abc import Iterator

from p2pfl.core.text import counted, quoted, rounded_up, size_text
from p2pfl.core.total_epsilon import why_no_total
from p2pfl.node.consortium.views import SHORT
from p2pfl.node.monitoring.advice import script_step
from p2pfl.node.upkeep.overview import DatasetStatus, Overview

NAMED_NOTICES = 5


def describe_overview(overview: Overview) -> Iterator[str]:
    """Yield the lines on jobs, datasets, policies, notices and the retention time."""
    states = ", ".join(f"{count} {state}" for state, count in overview.jobs.items())
    yield f"jobs      {states}; {size_text(overview.jobs_bytes)} on the disk" if states else "jobs      none yet"
    for job, status in overview.running.items():
        yield f"running   {job[:SHORT]}: {status}"
    for job, ahead in overview.queued.items():
        yield f"queued    {job[:SHORT]}: behind {ahead[:SHORT]}"
    for advice in overview.blocking.values():
        yield f"WARNING   {advice}"
    for job, step in overview.passed_over.items():
        yield f"WARNING   {job[:SHORT]}: passed over by run --follow; {step}"
    for job, failure in overview.failed_scripts.items():
        yield f"WARNING   {job[:SHORT]}: {failure}"
    for job, transfers in overview.transfers.items():
        for transfer in transfers:
            yield f"transfer  {job[:SHORT]}: {transfer}"
    if overview.waiting:
        yield f"for you   {_short(overview.waiting)}"
    for dataset in overview.datasets:
        yield f"dataset   {dataset.name}: {_describe_dataset(dataset)}"
    for policy in overview.policies:
        used = f"{policy.approved} of {policy.per_day} approved in 24 hours"
        yield f"policy    {policy.number}: {', '.join(policy.kinds)} on {policy.dataset}; {used}"
    yield from _notice_lines(overview)
    if overview.retention_days is not None:
        expiring = f"; to be cleaned next: {_short(overview.expiring)}" if overview.expiring else ""
        yield f"retention {counted(overview.retention_days, 'day')}{expiring}"


def _notice_lines(overview: Overview) -> Iterator[str]:
    for target, unsent in overview.unsent_notices.items():
        yield f"notices   {target}: {unsent} not sent yet" if unsent else f"notices   {target}: none waits"
    set_aside = [*overview.failing_notices, *overview.withheld_notices]
    for line in set_aside[:NAMED_NOTICES]:
        yield f"notices   {line}"
    if len(set_aside) > NAMED_NOTICES:
        yield f"notices   and {len(set_aside) - NAMED_NOTICES} more, which --json lists"


def _describe_dataset(dataset: DatasetStatus) -> str:
    text = dataset.path or "names no file"
    if dataset.unreadable:
        text = f"{', '.join(dataset.unreadable)} CANNOT BE READ"
    if dataset.budget is None:
        return text
    if dataset.total_epsilon is None:
        return f"{text}; no total epsilon: {why_no_total(dataset.uncovered)}"
    return f"{text}; epsilon {rounded_up(dataset.total_epsilon)} of {dataset.budget:g} spent for each {dataset.unit}"


def _short(ids: list[str]) -> str:
    return ", ".join(job[:SHORT] for job in ids)


def step_for(overview: Overview, member_folder: str) -> str:
    """Return the most urgent thing that the operator has to do for jobs; empty if there is none."""
    folder = quoted(member_folder)
    if overview.restored:
        return f"this folder seems restored: let p2pfl serve catch up, then run p2pfl ledger {folder} --confirm"
    if overview.failed_checks:
        job = overview.failed_checks[0][:SHORT]
        return f"job {job} has failed its check here: p2pfl jobs {folder} {job} says why"
    for dataset in overview.datasets:
        if dataset.unreadable:
            return f"put the table of the dataset {dataset.name} in place, or correct its path in peer.toml"
    if overview.passed_over:
        job, step = next(iter(overview.passed_over.items()))
        return f"job {job[:SHORT]} is passed over, and p2pfl jobs {folder} {job[:SHORT]} says why; then {step}"
    if overview.without_script:
        return script_step(member_folder, overview.without_script[0][:SHORT])
    if overview.waiting:
        job = overview.waiting[0][:SHORT]
        return f"job {job} waits for you: p2pfl jobs {folder} {job}"
    if overview.failed_scripts:
        job = next(iter(overview.failed_scripts))[:SHORT]
        return f"job {job} is done, but your script has failed: p2pfl jobs {folder} {job}"
    if overview.failing_notices:
        return f"a notification keeps failing: mend its receiver, which p2pfl doctor {folder} --test-notices tests"
    return ""
