"""A policy's objections to what a job asks for. A policy is a rule in `peer.toml` that approves jobs without a person.

These follow from the proposal and its *terms*, the job's settings, and never from this member's rows. `policies.py`
asks for them. Each function returns an objection, or an empty text if it has none. So `a() or b()` is the first one.
"""

from collections.abc import Collection, Mapping
from typing import Any

from p2pfl.core.config import Policy
from p2pfl.core.verdict import Judgment, Verdict
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.node.consortium.dataset_choice import meant_dataset
from p2pfl.node.disk.home import Home
from p2pfl.node.jobs.kind import judgment_of, kind_named
from p2pfl.node.jobs.kind_inputs import Job
from p2pfl.node.jobs.kind_outputs import Scope


def against_proposal(policy: Policy, job: JobEntries, me: str) -> str:
    """Object to a job that continues another, or whose proposer, members or size the policy does not allow."""
    proposal = proposal_of(job)
    if proposal.continues is not None:
        return "it begins with the model of another job"
    # The policy must list every invited member, because the proposer may start the job with any of them.
    if objection := _unlisted(policy, {"proposers": [job.proposer], "members": {*proposal.invited} - {me}}):
        return objection
    if proposal.min_members < policy.min_members:
        return f"it could run with {proposal.min_members} members, and min_members is {policy.min_members}"
    return ""


def other_dataset(home: Home, policy: Policy, job: JobEntries) -> str:
    """Object if the job was proposed for another data set of this member than the policy's."""
    meant = meant_dataset(home, job)
    if meant in (None, policy.dataset):
        return ""
    return f"it is for the data set {policy.dataset}, and {job.proposer} has proposed the job on {meant}"


def against_job(policy: Policy, job: Job[Any]) -> str:
    """Object to the job's `Scope`, which is the code, columns and work that it asks for, or to what it can show."""
    scope = kind_named(job.kind).scope(job)
    # `scope.tasks` are the hashes of code that the job brings, which the policy must list. Such code could send the
    # rows anyway, so whoever lists it trusts it, and noise is not required.
    needs_noise = not (policy.without_noise or scope.tasks)
    return _against_terms(policy, scope) or _against_verdict(policy, judgment_of(job), needs_noise=needs_noise)


def _against_terms(policy: Policy, scope: Scope) -> str:
    wanted = {"tasks": scope.tasks, "expressions": scope.expressions}
    if policy.columns is not None:
        wanted["columns"] = ("any column",) if scope.columns is None else scope.columns
    return scope.needs_person or _unlisted(policy, wanted) or _too_large(policy, scope)


def _unlisted(policy: Policy, wanted: Mapping[str, Collection[str]]) -> str:
    """Object to a value that the job wants, and that the policy's list of the same name lacks."""
    for key, values in wanted.items():
        if unlisted := {*values} - {*getattr(policy, key)}:
            return f"its {key} do not list {min(unlisted)}"
    return ""


def _against_verdict(policy: Policy, judgment: Judgment, *, needs_noise: bool) -> str:
    """Object to terms that switch off a protection (`judgment.weaker`), or whose results can show single people.

    A policy can excuse two things. If it does not need noise, it accepts a job that lacks noise, even though that job
    can show single people. With `rare_combinations`, it accepts a job that shows only people with rare values.
    """
    for weakness in judgment.weaker:
        is_excused = weakness.lacks_noise and not needs_noise
        if not is_excused:
            return f"{weakness.setting} is WEAKER; {weakness.consequence}"
    if judgment.only_rare_combinations:
        objection = "it can show a person with a rare combination of values; rare_combinations = true allows that"
        return "" if policy.rare_combinations else objection
    # Any weakness that the job has was excused above, as a lack of noise. That also excuses showing single people.
    is_lack_of_noise_accepted = any(weakness.lacks_noise for weakness in judgment.weaker)
    if judgment.verdict is Verdict.PEOPLE and not is_lack_of_noise_accepted:
        return "it can show single people"
    return ""


def _too_large(policy: Policy, scope: Scope) -> str:
    if scope.epsilon is not None and policy.epsilon is None:
        return "it is a study with noise, and the policy has no epsilon"
    if scope.epsilon is not None and policy.epsilon is not None and scope.epsilon > policy.epsilon:
        return f"it has epsilon {scope.epsilon:g}, and the policy's is {policy.epsilon:g}"
    sizes = {"rounds": scope.rounds, "steps": scope.steps, "parameters": scope.parameters}
    for key, size in sizes.items():
        if size > (limit := getattr(policy, f"max_{key}")):
            return f"it has {size:,} {key}, and max_{key} is {limit:,}"
    return ""
