"""`p2pfl.secure_sum` and `p2pfl.fit`: exact totals over all members before the training, and what is fitted by them."""

import json
import os
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.inputs import Lists
from p2pfl.node.jobs.training.script.values import Values, decode_values, encode_values
from p2pfl.script.frameworks import has_several_ranks
from p2pfl.script.inputs.listing import AFTER_JOIN, Listing, fittings_in, is_transformer
from p2pfl.script.job_parameters import from_launcher, verify_received
from p2pfl.script.links.link import Link
from p2pfl.script.links.opening import folder_and_job, open_link
from p2pfl.script.links.terms import Terms
from p2pfl.script.role import ALONE, Role, own_role
from p2pfl.script.sharing.labeled import CALLER, in_form_of, values_in
from p2pfl.script.trial.link import trial_sum
from p2pfl.script.warning import Mistake, hold_records, warn
from p2pfl.script.workers import Form, as_in_script, note_call

Member = Role | Path
"""For whom a script works: its role in a trial, or a member's resolved folder."""
_TOTALS = Form(encode_values, decode_values)
_TERMS: Form[Terms] = Form(
    lambda terms: json.dumps(asdict(terms)).encode(), lambda content: TypeAdapter(Terms).validate_json(content)
)


@dataclass
class _Summed:
    """A completed sum. `is_used` once a `join` has ended, after which the member may have another job."""

    job: str | None
    values: bytes
    totals: Values
    is_used: bool = False


_sums: dict[Member, _Summed] = {}
_with_numbers: set[Member] = set()
_joined: set[Member] = set()
_fitted: dict[Member, list[Any]] = {}
_listings: dict[Member, tuple[str | None, Listing]] = {}
"""Each member's job, with its list of inputs."""


def fit[Transformer](
    transformer: Transformer,
    rows: Any,
    *,
    persons: Any = None,
    folder: str | Path | None = None,
    job: str | None = None,
) -> Transformer:
    """Fit a transformer of scikit-learn as on the pooled rows of all members. Call it before `join`.

        inputs = p2pfl.fit(make_column_transformer((StandardScaler(), numbers), (OneHotEncoder(), texts)), frame)
        x = inputs.transform(frame)

    A trial lists the columns for the job, with all sites' categories as `union` finds them. Each member's rows are
    checked against that list before anything is sent. Scalers, imputers and `TfidfTransformer` use the job's one
    `secure_sum`; encoders send nothing.

    Args:
        transformer: a scaler, `SimpleImputer`, an encoder, `HashingVectorizer`, `TfidfTransformer`, or a `Pipeline`
            or `ColumnTransformer` of these.
        rows: this member's training rows, as a DataFrame or an array [rows, columns]. For `LabelEncoder`, its labels,
            or a list of all classes; for text, its documents. Under `torchrun`, all ranks pass all of them.
        persons: each row's person, [rows]. A category is then listed only if five persons have it.
        folder: as for `join`.
        job: as for `join`.

    Returns:
        The transformer, fitted in place. It gives equal output at all members, and needs no p2pfl once it is saved.

    Raises:
        InvalidConfig: a step or a parameter cannot be fitted from one sum, the rows do not fit the job's list, the job
            has summed other values already, or it has DP and the transformer learns from rows.
        RoundFailed: as for `secure_sum`.
    """
    if not is_transformer(transformer):
        raise InvalidConfig(
            f"p2pfl.fit got a {type(transformer).__name__}; give it a transformer of scikit-learn, and then the rows"
        )
    fitted: Transformer = _pooled({"inputs": (transformer, rows)}, folder, job, "p2pfl.fit", persons)["inputs"]
    return fitted


def secure_sum(
    values: Mapping[str, Any], *, persons: Any = None, folder: str | Path | None = None, job: str | None = None
) -> dict[str, Any]:
    """Return the exact totals of these values over all members. Call it once, before `join` or a trainer's `fit`.

        total = p2pfl.secure_sum({"count": len(x), "sum": x.double().sum(0)})
        mean = total["sum"] / total["count"]

    All members learn the totals, without noise, but not each other's values. A restarted script gets the same totals.
    Under `torchrun`, all ranks pass equal values, which count once.

    Args:
        values: by name, numbers, lists, or arrays of any framework, with the shapes that the job lists. Inner dicts
            and objects of pandas are added by label. At most 2,000,000 numbers under 200 names or labels.
            A value may also be a pair of a transformer and its rows, which is returned fitted as by `fit`.
        persons: as for `fit`, for the rows of each pair that has an encoder.
        folder: as for `join`.
        job: as for `join`.

    Returns:
        The totals in the same form, as int64 or float64. They are tensors if any value was one.

    Raises:
        InvalidConfig: a value is not as the job lists it, is not finite, is too large, or differs from one sent.
        RoundFailed: a member has not come within `deadlines.training`. The job stays open.
    """
    return _pooled(values, folder, job, CALLER, persons)


def _pooled(
    values: Mapping[str, Any], folder: str | Path | None, job: str | None, caller: str, persons: Any = None
) -> dict[str, Any]:
    fittings = fittings_in(values, persons)
    numbers = {key: value for key, value in values.items() if key not in fittings} if fittings else values
    own = values_in(numbers) if numbers or not fittings else {}
    member, job = _member_and_job(folder, job, caller)
    if numbers:
        _with_numbers.add(member)
    if not fittings:
        plain: dict[str, Any] = in_form_of(values, _summed_once(member, job, own))
        return plain
    listing = _listing(member, job, caller)
    for fitting in fittings.values():
        of_fitting = listing.own_values(fitting)
        if twice := own.keys() & of_fitting.keys():
            raise InvalidConfig(f"{caller}: two values have the name {min(twice)!r}; rename one")
        own |= of_fitting
    totals = _summed_once(member, job, values_in(own), is_for_fit=True) if own else {}
    results = in_form_of(numbers, totals)
    has_only_own_rows = ALONE in os.environ or (isinstance(member, Role) and member.mode == "local-only")
    for key, fitting in fittings.items():
        doubts: list[Mistake] = []
        if listing.is_survey:
            results[key] = fitting.fitted_alone()
        else:
            results[key], doubts = fitting.fitted(totals, are_carried=listing.carries_totals)
        _fitted.setdefault(member, []).append(results[key])
        for doubt in () if has_only_own_rows else doubts:
            warn(doubt)
    return {key: results[key] for key in values}


def listing_for(folder: str | Path | None, job: str | None, caller: str) -> Listing:
    """Return the list of inputs of the job or trial for which the script works."""
    return _listing(*_member_and_job(folder, job, caller), caller)


def note_result(values: list[Any], folder: str | Path | None, job: str | None) -> None:
    """Add a result of `union` to `fitted_for`."""
    member, _ = _member_and_job(folder, job, "p2pfl.union")
    _fitted.setdefault(member, []).append(values)


def _member_and_job(folder: str | Path | None, job: str | None, caller: str) -> tuple[Member, str | None]:
    note_call()
    if (role := own_role()) is not None:
        return role, job
    folder, job = folder_and_job(folder, job, caller)
    return folder.resolve(), job


def _listing(member: Member, job: str | None, caller: str) -> Listing:
    if member not in _listings or _listings[member][0] != job:
        if isinstance(member, Role):
            _listings[member] = job, Listing.of_trial(member)
        elif member in _joined:
            raise InvalidConfig(AFTER_JOIN.format(caller=caller))
        else:
            with _link_for(member, job) as link:
                _listings[member] = job, Listing.of_job(_terms_of(link))
    return _listings[member][1]


def _summed_once(member: Member, job: str | None, own: Values, *, is_for_fit: bool = False) -> Values:
    summed = _sums.get(member)
    if summed is None or summed.is_used or summed.job != job:
        summed = _sums[member] = _Summed(job, encode_values(own), _totals(member, job, own))
    elif summed.values != encode_values(own):  # The same call may come again, as from Lightning's `setup`.
        if is_for_fit or any(map(is_transformer, fitted_for(member))):
            raise InvalidConfig(
                "p2pfl.fit: a job sums once, and the script has summed other values; put all into one call, as in "
                'p2pfl.secure_sum({"inputs": (transformer, frame), "target": (StandardScaler(), y), "rows": len(y)})'
            )
        raise InvalidConfig(
            f"{CALLER} is called again with other values, but a job sums once; put all values into one dict, such as "
            "a count, a sum and a sum of squares for a variance"
        )
    return summed.totals


def fitted_for(member: Member) -> list[Any]:
    """Return the transformers and lists that `fit`, `secure_sum` and `union` have returned to the script."""
    return _fitted.get(member, [])


def surveyed_lists(member: Member, names: Collection[str]) -> Lists:
    """Return what the script's calls so far contribute to a survey of these lists. Raises as `contributions` does."""
    _, listing = _listings.pop(member, (None, None))
    return listing.contributions(names) if listing is not None and listing.is_survey else {}


def has_summed(member: Member) -> bool:
    """Return whether the script has summed with the other members, also if only to fit a transformer."""
    return member in _sums


def has_totals(member: Member) -> bool:
    """Return whether `secure_sum` has returned numbers to the script, and not only transformers."""
    return member in _with_numbers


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
        if isinstance(member, Path):
            _listings.pop(member, None)


def _totals(member: Member, job: str | None, own: Values) -> Values:
    if member in _joined or (isinstance(member, Role) and member.is_open("join")):
        raise InvalidConfig(
            f"{CALLER} is called after p2pfl.join; call it before, and return metrics of the model from evaluate="
        )
    if isinstance(member, Role):
        verify_received(from_launcher("all"), CALLER)
        return as_in_script("totals", lambda: trial_sum(member, own), _TOTALS)
    with _link_for(member, job) as link:
        terms = _terms_of(link)
        verify_received(terms.parameters, CALLER)
        if terms.survey:
            return own
        if terms.inputs and member not in _listings:  # A later link would stop a waiting peer.
            _listings[member] = job, Listing.of_job(terms)
        return as_in_script("totals", lambda: link().secure_sum(own), _TOTALS)


def _terms_of(link: Callable[[], Link]) -> Terms:
    return as_in_script("terms", lambda: link().terms(), _TERMS)


@contextmanager
def _link_for(folder: Path, job: str | None) -> Iterator[Callable[[], Link]]:
    """Yield a function that returns the link, and opens it at its first call. A script's worker makes none."""

    def reconnect() -> None:
        with suppress(P2pflError, OSError), open_link(folder, job) as link:  # The script's error is the stop.
            link.terms()
        hold_records(reconnect)

    with ExitStack() as cleanup:
        yield cache(lambda: cleanup.enter_context(_opening(folder, job)))
    hold_records(reconnect)


def _opening(folder: Path, job: str | None) -> AbstractContextManager[Link]:
    if "torch" in sys.modules and has_several_ranks():
        from p2pfl.script.links.ranks.meeting import open_ranks_sum_link  # noqa: PLC0415 - imports torch

        return open_ranks_sum_link(folder, job)
    if os.environ.get("WORLD_SIZE", "1") != "1" and "LOCAL_RANK" in os.environ:
        raise InvalidConfig(  # The first rank might send its own part of the data, and that cannot be taken back.
            f"{CALLER}: the ranks are not connected yet; call it after torch.distributed.init_process_group, after "
            "making TrainingArguments, or in Lightning's setup"
        )
    return open_link(folder, job)
