"""`p2pfl.secure_sum`: the exact totals of some statistics over all members, before the training."""

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.jobs.training.script.values import Values, encode_values
from p2pfl.script.frameworks import has_several_ranks
from p2pfl.script.job_parameters import from_launcher, verify_received
from p2pfl.script.links.opening import folder_and_job, open_link
from p2pfl.script.links.peer_link import Link
from p2pfl.script.role import Role, own_role
from p2pfl.script.sharing.labeled import CALLER, in_form_of, values_in
from p2pfl.script.trial.link import trial_sum

Member = Role | Path
"""For whom a script works: its role in a trial, or a member's resolved folder."""


@dataclass
class _Summed:
    """A completed sum. `is_used` once a `join` has ended, after which the member may have another job."""

    job: str | None
    values: bytes
    totals: Values
    is_used: bool = False


_sums: dict[Member, _Summed] = {}
_joined: set[Member] = set()


def secure_sum(
    values: Mapping[str, Any], *, folder: str | Path | None = None, job: str | None = None
) -> dict[str, Any]:
    """Return the exact totals of these values over all members. Call it once, before `join` or a trainer's `fit`.

        total = p2pfl.secure_sum({"count": len(x), "sum": x.double().sum(0)})
        mean = total["sum"] / total["count"]

    All members learn the totals, without noise, but not each other's values. A restarted script gets the same totals.
    Under `torchrun`, all ranks pass equal values, which count once.

    Args:
        values: by name, numbers, lists, or arrays of any framework, with the shapes that the job lists. Inner dicts
            and objects of pandas are added by label. At most 2,000,000 numbers under 200 names or labels.
        folder: as for `join`.
        job: as for `join`.

    Returns:
        The totals in the same form, as int64 or float64. They are tensors if any value was one.

    Raises:
        InvalidConfig: a value is not as the job lists it, is not finite, is too large, or differs from one sent.
        RoundFailed: a member has not come within `deadlines.training`. The job stays open.
    """
    own = values_in(values)
    member: Member | None = own_role()
    if member is None:
        folder, job = folder_and_job(folder, job, CALLER)
        member = folder.resolve()
    summed = _sums.get(member)
    if summed is None or summed.is_used or summed.job != job:
        summed = _sums[member] = _Summed(job, encode_values(own), _totals(member, job, own))
    elif summed.values != encode_values(own):  # The same call may come again, as from Lightning's `setup`.
        raise InvalidConfig(
            f"{CALLER} is called again with other values, but a job sums once; put all values into one dict, such as "
            "a count, a sum and a sum of squares for a variance"
        )
    totals: dict[str, Any] = in_form_of(values, summed.totals)
    return totals


@contextmanager
def joining(member: Member) -> Iterator[bool]:
    """Refuse a sum while the script is in `join`. Yield whether it has summed before."""
    _joined.add(member)
    try:
        yield member in _sums
    finally:
        _joined.discard(member)
        if member in _sums and isinstance(member, Path):
            _sums[member].is_used = True


def _totals(member: Member, job: str | None, own: Values) -> Values:
    if member in _joined or (isinstance(member, Role) and member.is_open("join")):
        raise InvalidConfig(
            f"{CALLER} is called after p2pfl.join; call it before, and return metrics of the model from evaluate="
        )
    if isinstance(member, Role):
        verify_received(from_launcher("all"), CALLER)
        return trial_sum(member, own)
    with _link_for(member, job) as link:
        verify_received(link.terms().charter.parameters, CALLER)
        return link.secure_sum(own)


def _link_for(folder: Path, job: str | None) -> AbstractContextManager[Link]:
    if "torch" in sys.modules and has_several_ranks():
        from p2pfl.script.links.ranks.meeting import open_ranks_sum_link  # noqa: PLC0415 - imports torch

        return open_ranks_sum_link(folder, job)
    if os.environ.get("WORLD_SIZE", "1") != "1" and "LOCAL_RANK" in os.environ:
        raise InvalidConfig(  # The first rank might send its own part of the data, and that cannot be taken back.
            f"{CALLER}: the ranks are not connected yet; call it after torch.distributed.init_process_group, after "
            "making TrainingArguments, or in Lightning's setup"
        )
    return open_link(folder, job)
