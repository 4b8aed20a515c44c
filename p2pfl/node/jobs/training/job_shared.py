"""Checks a proposal against earlier jobs: the difference of two totals or averages can show what each hides."""

import json
from collections.abc import Collection
from contextlib import suppress
from typing import Any

import numpy as np

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import TERMS_FILE
from p2pfl.core.terms import SharedTerms
from p2pfl.node.disk.run_files import AVERAGE_FILE, RUN_FOLDER
from p2pfl.node.disk.shared_values import stored_totals
from p2pfl.node.disk.totals_file import carried_totals
from p2pfl.node.jobs.isolation import has_repeatable_updates, isolated_members
from p2pfl.node.jobs.kind import EarlierJob, Family, OwnJob, family_of
from p2pfl.node.monitoring.paths import advice_to_connect


def check_sharing(job: OwnJob[Charter]) -> tuple[str, ...]:
    """Return the warnings on a job's shared values.

    Raises:
        InvalidConfig: the totals that come with the proposal do not fit it.
    """
    shared = job.charter.shared
    unlinked = link_warning(job.charter, job.indirect())
    if shared is None or job.charter.evaluation_noise:  # Its bound also holds for a member's own counts.
        return (unlinked,) if unlinked else ()
    others = (*job.earlier(), *job.approved())
    comparable: dict[tuple[object, ...], EarlierJob] = {}  # One job stands for all with the same members.
    for each in reversed(others):
        if (key := (each.may_shrink, *each.datasets)) not in comparable and _may_have_same_sums(each, shared):
            comparable[key] = each
    exposures = exposure_warnings(job, list(comparable.values()), job.charter.averaging.colluders)
    warnings = (*exposures, *_repetition_warnings(shared, others if comparable else ()))
    if unlinked:
        warnings += (unlinked,)
    return (*warnings, *_check_totals(job))


def update_warnings(job: OwnJob[Charter]) -> tuple[str, ...]:
    """Warn if this job's averages, less another's, can show a member's update, since a script seeds itself.

    The initial models are not compared: a proposer can disguise one, for example by permuting its hidden units.
    """
    if not has_repeatable_updates(job.folder):
        return ()
    members = frozenset(job.charter.names())
    newest: dict[frozenset[str], EarlierJob] = {}
    for each in reversed((*job.earlier(), *job.approved())):
        is_related = family_of(each.kind) is Family.TRAINING and not members.isdisjoint(each.datasets)
        if is_related and frozenset(each.datasets) not in newest and has_repeatable_updates(each.folder):
            newest[frozenset(each.datasets)] = each
    colluders = max(1, job.charter.averaging.colluders)
    for group, each in newest.items():
        if group != members and (exposed := sorted(isolated_members([group, members], colluders))):
            return (
                f"job {each.id[:8]} has other members; if both jobs start from one model, their averages can show the "
                f"own update of {', '.join(exposed)}; to prevent that, keep the members, or use differential privacy",
            )
    if members in newest and (job.min_members < len(members) or newest[members].may_shrink):
        return (
            f"if this job and job {newest[members].id[:8]} start from one model, and one of them without a member, "
            "their averages can show that member's own update",
        )
    return ()


def newcomer_warnings(job: OwnJob[Charter]) -> tuple[str, ...]:
    """Tell a new member what the others are told about it. Its ledger lacks the jobs that those warnings compare."""
    if job.continues is None or any(each.id == job.continues for each in job.earlier()):
        return ()
    shared = job.charter.shared
    risks = []
    if shared is not None and shared.opens_totals and not job.charter.evaluation_noise:
        risks.append("the totals of this job, less those of jobs without it, can show its own statistics or metrics")
    if has_repeatable_updates(job.folder):
        risks.append("if a job without it starts from the same model, the averages of both can show its own update")
    return ("; ".join([f"this member has joined after job {job.continues[:8]}", *risks]),) if risks else ()


def link_warning(charter: Charter, indirect: Collection[str]) -> str:
    """Warn if the job's sums of all need a member to which only others are connected; else return an empty text."""
    names = ", ".join(name for name in charter.names() if name in indirect)
    opens_totals = charter.shared is not None and charter.shared.opens_totals
    if not names or not (opens_totals or charter.has_last_sum):
        return ""
    needs = "shared totals need" if opens_totals else "the sum of all needs"
    other_end = "" if opens_totals else "; or end without secure aggregation: --set averaging.last_sum=false"
    return (
        f"{needs} a connection to each member, but nobody forwards this peer's connection to {names}; "
        f"{advice_to_connect(charter)}{other_end}"
    )


def study_warnings(job: OwnJob[Any], colluders: int) -> tuple[str, ...]:
    """Warn if an exact study's totals, less those of a script's `secure_sum`, can show one member's sums."""
    summing = []
    for each in (*job.earlier(), *job.approved()):
        with suppress(LookupError):  # Most trainings sum nothing. The members of one that does get the warning.
            before = _shared_in(each) if family_of(each.kind) is Family.TRAINING else None
            if before is not None and before.sums_statistics:
                summing.append(each)
    return exposure_warnings(job, summing, colluders)


def unchecked_warning(continued: str, what: str) -> str:
    """Return the warning for a member that lacks `what` a proposal takes from the job with this id."""
    return (
        f"this member lacks the {what} of job {continued[:8]}, and cannot tell whether this job begins with the same; "
        "ask a member of both jobs, other than the proposer, whether p2pfl approve warned it of a difference"
    )


def _check_totals(job: OwnJob[Charter]) -> tuple[str, ...]:
    proposed = carried_totals(job.charter, job.files)
    if proposed is None:
        return ()
    if job.continues is None:
        raise InvalidConfig("the proposal has totals, but continues no job from which they could be; refuse it")
    earlier = next((each for each in job.earlier() if each.id == job.continues), None)
    own = None if earlier is None else stored_totals(earlier.folder / RUN_FOLDER)
    if own is None:
        # Without a model, the warning about that names the totals too.
        has_model = earlier is not None and (earlier.folder / RUN_FOLDER / AVERAGE_FILE).exists()
        return (unchecked_warning(job.continues, "totals"),) if has_model else ()
    if own.keys() != proposed.keys() or not all(np.array_equal(own[name], proposed[name]) for name in own):
        return (f"the totals in the proposal are not this member's totals of job {job.continues[:8]}",)
    return ()


def _shared_in(earlier: EarlierJob) -> SharedTerms | None:
    """Return an earlier training's shared values. Raises `LookupError` if its terms are not here."""
    try:
        terms = json.loads((earlier.folder / "files" / TERMS_FILE).read_bytes())["terms"]
        return SharedTerms.model_validate(terms["shared"]) if "shared" in terms else None
    except (OSError, ValueError, TypeError) as error:
        raise LookupError(earlier.id) from error


def _may_have_same_sums(earlier: EarlierJob, shared: SharedTerms) -> bool:
    family = family_of(earlier.kind)
    if family is not Family.TRAINING:
        return family is Family.STUDY and shared.sums_statistics and not earlier.is_noisy_study
    try:
        before = _shared_in(earlier)
    except LookupError:  # A site that only tests was not invited to the training, and needs the warning most.
        return shared.opens_totals
    if before is None:
        return False
    return (shared.sums_statistics and before.sums_statistics) or bool(shared.metrics and before.metrics)


def exposure_warnings(
    job: OwnJob[Any], comparable: list[EarlierJob], colluders: int, what: str = "statistics or metrics"
) -> tuple[str, ...]:
    """Warn if this job's totals, less those of `comparable` jobs, can show `what` one member has put into them."""
    # A script reads what it likes, so the names of datasets do not tell which jobs had the same rows.
    members = frozenset(job.charter.names())
    groups = {frozenset(each.datasets) for each in comparable if not members.isdisjoint(each.datasets)}
    others = groups - {members}
    # Each member knows its own values, also if the proposer assumes no colluder.
    if others and (exposed := sorted(isolated_members([*others, members], max(1, colluders)))):
        return (
            f"the totals of this job, less those of earlier jobs with other members, can show the own {what} "
            f"of {', '.join(exposed)}; to prevent that, the members of both must use other rows than before",
        )
    if groups and job.min_members < len(members):
        return ("if this job starts without a member, its totals less an earlier job's can show that member's values",)
    for each in comparable:
        if each.may_shrink and not members.isdisjoint(each.datasets):
            return (f"if job {each.id[:8]} starts without a member, the totals of both can show that member's values",)
    return ()


def _repetition_warnings(shared: SharedTerms, others: tuple[EarlierJob, ...]) -> tuple[str, ...]:
    """Warn if this member has already sent the same values. Metrics count each class, whatever the model is."""
    for earlier in reversed(others):
        try:
            before = _shared_in(earlier) if earlier.is_own and _may_have_same_sums(earlier, shared) else None
        except LookupError:
            continue
        if before is None:
            continue
        repeats_statistics = shared.sums_statistics and shared.statistics.keys() & before.statistics.keys()
        repeats_metrics = shared.metrics.keys() & before.metrics.keys()
        if repeats_statistics or repeats_metrics:
            return (
                f"job {earlier.id[:8]} has opened totals of the same names; if only a few of your rows have changed "
                "since, the difference can show those rows",
            )
    return ()
