"""The defaults of `averaging.stars`, `last_sum` and `join` in drafts. The keys are optional, so stored hashes stay."""

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.gossip.group.feasibility import last_sum_faults


def with_filled_stars(draft: Charter) -> Charter:
    """Return a draft that fills the gaps between its stars, unless it has chosen a draw.

    Where the key can change no draw, it is removed.
    """
    averaging = draft.averaging
    stars = (averaging.stars or "filled") if averaging.can_fill_stars else None
    return draft.model_copy(update={"averaging": averaging.model_copy(update={"stars": stars})})


def with_last_sum(draft: Charter) -> Charter:
    """Return a draft that ends with one sum if all members reach each other. Where it cannot, the key is removed."""
    averaging = draft.averaging
    is_wanted = averaging.last_sum or averaging.join or draft.forwarding
    is_possible = draft.allows_last_sum and not (draft.size and last_sum_faults(draft.size, averaging))
    last_sum = True if is_wanted and is_possible else None
    return draft.model_copy(update={"averaging": averaging.model_copy(update={"last_sum": last_sum})})


def with_join(draft: Charter) -> Charter:
    """Return a draft whose sum of all begins the last fifth of the rounds. Where it cannot, the key is removed."""
    join = True if draft.averaging.last_sum and draft.deadlines.reconnect else None
    return draft.model_copy(update={"averaging": draft.averaging.model_copy(update={"join": join})})


def without_fallback(draft: Charter) -> Charter:
    """Return a draft whose members do not settle after a failed last sum, also if it has no join.

    Otherwise a member could make the sum fail, and read the others' unmasked averages.
    """
    if not draft.has_last_sum or draft.averaging.join:
        return draft
    return draft.model_copy(update={"averaging": draft.averaging.model_copy(update={"settle_rounds": 0})})


def verify_masked_end(draft: Charter) -> None:
    """Raise `InvalidConfig` if a job with secure aggregation would end by settling, which has none."""
    averaging = draft.averaging
    has_stars = averaging.is_graph and averaging.masks == "on" and draft.rounds > 0
    if not has_stars or draft.has_last_sum or not averaging.settle_rounds:
        return
    ways = ["use --topology groups"]
    if draft.allows_last_sum and not last_sum_faults(draft.size, averaging):
        if not draft.forwarding:
            ways.append("or turn on forwarding with p2pfl change FOLDER --set forwarding=true")
        ways.append("or, if all members reach each other, add --set averaging.last_sum=true")
    ways.append("or accept that with --set averaging.settle_rounds=1000, or set 0 to end with different models")
    problem = "the job: on this graph, members would end by sending their averages without secure aggregation"
    raise InvalidConfig(problem, advice="; ".join(ways))


def declines_last_sum(charter: Charter) -> bool:
    """Return whether the last sum was turned off. That is stored as absent, where the default would be on."""
    return not charter.averaging.last_sum and bool(with_last_sum(charter).averaging.last_sum)
