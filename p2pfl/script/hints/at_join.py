"""Looks at a script's variables when it joins: for transformers of its own, and for names that are not the job's."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.terms.hints import MAX_VARIABLES
from p2pfl.script.hints.columns import has_numbers_for, input_frames
from p2pfl.script.hints.names import digests_for_job, names_in
from p2pfl.script.hints.same_names import not_relabeled, other_names
from p2pfl.script.hints.source import hints_for
from p2pfl.script.mistakes.local_inputs import (
    ADVICE_UNDER_DP,
    ADVICE_UNDER_DP_SGD,
    HINT_PREFIX,
    OWN_TABLE,
    OWN_TRANSFORMER,
    Transformers,
    digest_of,
    own_transformers,
)
from p2pfl.script.model.sizes import Sizes, sizes_of
from p2pfl.script.model.weights import Weights
from p2pfl.script.role import own_role
from p2pfl.script.stops import stop
from p2pfl.script.variables import Held, scopes, walk
from p2pfl.script.warning import Mistake, warn, warn_of_data


def look_at_variables(
    weights: Weights,
    charter: Charter,
    personal: Collection[str],
    same: Mapping[str, Any] | None,
    pooled: Sequence[Any],
    *,
    has_totals: bool,
) -> None:
    """Check the script that has called `join`. With `same={}` it has declared that nothing is to be compared.

    Args:
        weights: its model.
        charter: the job's.
        personal: the keys of the tensors that are not averaged.
        same: that argument of `join`.
        pooled: what `p2pfl.fit` and `p2pfl.union` have returned.
        has_totals: whether it has summed numbers, which a transformer of its own may hold.

    Raises:
        ScriptStopped: it has a transformer of its own, a dataset that it should have relabeled, or other names than
            the job.
    """
    if same is not None and not same:
        _report({})
        return
    held = list(walk(scopes()))
    sizes = sizes_of(weights, personal)
    transformers = own_transformers(held, sizes, pooled, same)
    if mistake := _unequal_transformer(transformers, charter):
        if charter.is_private_script:
            stop(replace(mistake, kind="inputs-without-noise", advice=ADVICE_UNDER_DP_SGD))
        else:
            tell = warn if has_totals else stop
            tell(_advised_for(charter, mistake))
    if forgotten := not_relabeled(held, pooled):
        stop(forgotten)
    compared = _compare_names(held, sizes, charter, pooled, transformers)
    if mistake or same or pooled or _is_baseline():
        return
    width = sizes.first.size
    frames = input_frames(held, width)
    if frames and not any(f"{each.name}.columns" in compared and has_numbers_for(each.value, width) for each in frames):
        warn_of_table = warn if charter.privacy is None else warn_of_data
        warn_of_table(_advised_for(charter, OWN_TABLE.format(name=frames[0].path[0])))


def _unequal_transformer(transformers: Transformers, charter: Charter) -> Mistake | None:
    """Return the mistake for a transformer that is not known to be equal at all sites."""
    role = own_role()
    if role is not None and role.site and charter.privacy is None and (role.mode != "federated" or role.index == 0):
        return None  # The other sites' federated copies compare theirs with the first's.
    # Under DP, a digest would let the proposer test a guess of this member's fitted values, and excuse their use.
    digests = hints_for(charter).names or {} if charter.privacy is None else {}
    for name, own in transformers.items():
        if name not in digests or digests[name] != digest_of(own):
            return own[0][1]
    lacking = [name for name in digests if name.startswith(HINT_PREFIX) and name not in transformers]
    if lacking and role is not None:
        return OWN_TRANSFORMER.format(kind="transformer at the first site", name=lacking[0].removeprefix(HINT_PREFIX))
    return None


def _compare_names(
    held: Sequence[Held], sizes: Sizes, charter: Charter, pooled: Sequence[Any], transformers: Transformers
) -> Collection[str]:
    """Return the variables that members compare. A trial's copy also reports its digests."""
    role = own_role()
    digests = hints_for(charter).names or {}
    if charter.privacy is not None or (role is None and not digests):
        _report({})
        return ()
    found = names_in(held, sizes, pooled, wanted=digests)
    if mistake := other_names(found, digests, is_trial=role is not None):
        stop(mistake)
    if role is None:
        return digests
    # Without sites, all copies have loaded the same rows, so that equal transformers show nothing.
    fitted = {name: digest_of(own) for name, own in transformers.items() if role.site}
    if role.index == 0 or _is_baseline():
        digests = dict(islice((fitted | digests_for_job(found)).items(), MAX_VARIABLES))
    else:  # What differs from the first's, or is a transformer that this site lacks, stays out of the job.
        lacking = {name: "" for name in digests if name.startswith(HINT_PREFIX)}
        digests = lacking | fitted | {names.variable: names.digest for names in found}
    _report(digests)
    return digests


def _report(digests: Mapping[str, str]) -> None:
    """Tell a trial the digests, even if there are none. It compares those of its baselines before they train."""
    if (role := own_role()) is not None:
        role.tell("named", digests=digests)
        if role.mode == "local-only" and not role.is_first:
            role.wait_at("named")


def _is_baseline() -> bool:
    return (role := own_role()) is not None and role.mode != "federated"


def _advised_for(charter: Charter, mistake: Mistake) -> Mistake:
    return mistake if charter.privacy is None else replace(mistake, advice=ADVICE_UNDER_DP)
