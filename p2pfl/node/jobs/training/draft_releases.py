"""Fits a drafted training to the releases of the invited members, so that a consortium can upgrade one by one."""

from functools import partial

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import INPUTS_RELEASE
from p2pfl.core.settings import validate
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.node.disk.first_release import (
    BASE_RELEASE,
    FORWARDING_RELEASE,
    HELD_OUT_RELEASE,
    JOIN_RELEASE,
    LAST_SUM_RELEASE,
    NEW_TERMS,
    NewTerm,
    algorithm_release,
    is_older,
    oldest_release,
)
from p2pfl.node.jobs.kind import Request
from p2pfl.node.jobs.training.verdict import has_several_groups

_UNBIASED_CLIPPING_RELEASE = "0.9.0"


def older_members(draft: Charter, request: Request, release: str, *, or_unknown: bool) -> list[str]:
    """Return the other invited members that run a release before this one."""
    others = [name for name in request.invited if name != request.home.config.name]
    known = request.releases
    if draft.forwarding and not is_older(FORWARDING_RELEASE, release):
        or_unknown = False  # All have signed the consortium's term, and so can read whatever is as old.
    return [name for name in others if (is_older(known[name], release) if name in known else or_unknown)]


def fitted_to_releases(draft: Charter, request: Request, *, expects_old: bool = False) -> Charter:
    """Return the draft without the `NEW_TERMS` that an invited member would refuse, and tell the proposer.

    With `expects_old`, members whose release is unknown count as too old.
    """
    older_than = partial(older_members, draft, request)
    needed = algorithm_release(draft)
    if is_older("0.1.0", needed.release) and (old := older_than(needed.release, or_unknown=False)):
        raise InvalidConfig(
            f"the job needs p2pfl {needed.release} at {', '.join(old)}, because {needed.reason}; ask for an upgrade, "
            "or take another algorithm"
        )
    if draft.model.inputs and (old := older_than(INPUTS_RELEASE, or_unknown=expects_old)):
        raise InvalidConfig(
            f"p2pfl.fit needs p2pfl {INPUTS_RELEASE} at {', '.join(old)}; ask for an upgrade, or invite only the "
            "others with --member"
        )
    if draft.evaluation_noise and (old := older_than(HELD_OUT_RELEASE, or_unknown=expects_old)):
        raise InvalidConfig(
            f"an evaluation with DP needs p2pfl {HELD_OUT_RELEASE} at {', '.join(old)}; ask for an upgrade, or invite "
            "only the others with --member"
        )
    if (feature := _indispensable(draft)) and (old := older_than("0.5.0", or_unknown=expects_old)):
        raise InvalidConfig(
            f"{feature} need p2pfl 0.5.0 at {', '.join(old)}; ask for an upgrade, or invite only "
            "the others with --member"
        )
    if draft.model.base and (old := older_than(BASE_RELEASE, or_unknown=expects_old)):
        raise InvalidConfig(
            f"a base by hash needs p2pfl {BASE_RELEASE} at {', '.join(old)}; ask for an upgrade, or invite only the "
            "others with --member"
        )
    if draft.averaging.last_sum and (old := older_than(LAST_SUM_RELEASE, or_unknown=expects_old)):
        raise InvalidConfig(
            f"averaging.last_sum needs p2pfl {LAST_SUM_RELEASE} at {', '.join(old)}; ask for an upgrade, or end "
            "without secure aggregation: --set averaging.last_sum=false"
        )
    if draft.averaging.join and draft.shared_metrics and (old := older_than(JOIN_RELEASE, or_unknown=expects_old)):
        raise InvalidConfig(
            f"shared metrics and training.monitor on a graph need p2pfl {JOIN_RELEASE} at {', '.join(old)}; ask for an "
            "upgrade, or use --topology groups"
        )
    if draft.is_private_script and (old := older_than(_UNBIASED_CLIPPING_RELEASE, or_unknown=False)):
        request.tell(
            f"WARNING: if the model has two classes, DP-SGD at {', '.join(old)} makes the predicted risk of the rarer "
            f"one too low; ask for an upgrade to p2pfl {_UNBIASED_CLIPPING_RELEASE}"
        )
    has_exempt_buffers = draft.exempts_statistics and draft.model.averaged is not None
    for term in NEW_TERMS:
        if term.is_in(draft) and (old := older_than(term.release, or_unknown=expects_old)):
            draft = _without(draft, term)
            # Patience gives all members one average. A claim of an old release must not split them into smaller sums.
            if term.key == "training.patience" and has_several_groups(draft):
                raise InvalidConfig(
                    f"training.patience needs p2pfl {term.release} at {', '.join(old)}, and without it these members "
                    "average in other groups; ask for an upgrade, or propose without it"
                )
            request.tell(
                f"WARNING: {term.key} is left out, so {term.without}; it needs p2pfl {term.release} at "
                f"{', '.join(old)}: ask for an upgrade"
            )
    if has_exempt_buffers and not draft.exempts_statistics and draft.training.clip_norm:
        request.tell(
            "WARNING: without averaging.bounds, running statistics count toward training.clip_norm, so a trial's value "
            "may scale honest updates down; choose it anew with --set training.clip_norm=N"
        )
    return draft


def tell_needed_release(draft: Charter, request: Request) -> None:
    """Name the members who may have to upgrade before they can read the finished draft."""
    release, _ = oldest_release(draft)
    runs_on_every_server = is_older(release, "0.3.0")  # Jobs came with 0.2.0.
    if not runs_on_every_server and (doubtful := older_members(draft, request, release, or_unknown=True)):
        request.tell(_upgrade_notice(request, draft, release, doubtful))


def _indispensable(draft: Charter) -> str:
    """Return what the draft has of release 0.5.0 that cannot be left out, in the plural; empty for nothing."""
    if draft.is_private_script:
        return "scripts with DP-SGD"
    return "secure_sum and evaluation jobs" if draft.shared_statistics or draft.is_evaluation else ""


def _without(draft: Charter, term: NewTerm) -> Charter:
    values = draft.model_dump()
    for dotted in (term.key, *term.along):
        *sections, key = dotted.split(".")
        table = values
        for section in sections:
            table = table[section]
        del table[key]
        if term.instead is not None:
            table[key] = term.instead(draft)
    return validate(Charter, values, "the job")


def _upgrade_notice(request: Request, draft: Charter, release: str, names: list[str]) -> str:
    line = f"{', '.join(names)} must run p2pfl {release} or later to approve; p2pfl doctor shows who has to upgrade"
    if draft.training.traits.is_own or draft.averaging.last_sum or draft.model.base or draft.model.inputs:
        return line  # No proposal can leave that out.
    if any(term.is_in(draft) for term in NEW_TERMS) and not _indispensable(draft):
        line += ". Once this member's peer has reached an older one, a new proposal leaves the newer settings out"
    if request.maybe_0_2 and request.continues is None and draft.task.source in BUILT_IN and not _indispensable(draft):
        version = 2 if draft.task.source == "tabular" else 1  # the task's newest version in release 0.2.0
        line += f". For members with 0.2.0, propose --task {draft.task.source}@{version} --epsilon none"
    return line
