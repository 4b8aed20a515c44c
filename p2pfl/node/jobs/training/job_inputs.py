"""A job's list of inputs in a proposal, and in words for its proposer and for those who approve it."""

import json
from collections.abc import Iterator, Sequence
from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import FEW_ROWS, INPUTS_FILE, Category, Feature, Inputs, ListedBranch, Part, parse_inputs
from p2pfl.core.text import printable
from p2pfl.node.disk.inputs_file import inputs_of, read_limited
from p2pfl.node.disk.store import sha256_of, write_atomic
from p2pfl.node.jobs.kind import Fact, Job, Request
from p2pfl.tables.columns import matched_names

_NAMED_COLUMNS = 40
_NAMED_CATEGORIES = 12
_SUMMED: dict[Part, str] = {
    "count": "the number of values",
    "missing": "the number of missing values",
    "sum": "the sum of the values, which shows a row's own if few rows have one or it lies far from all others",
    "squares": "the sum of their squares",
    "histogram": "a histogram of 257 cells, where a row alone in its cell shows its value to a few percent or better",
    "fractions": "how many members have other than whole numbers",
    "extremes": "each member's lowest and highest value to about 0.1 % or better, but not whose they are",
    "categories": "the number of rows in each category, which shows whether any row has a listed value",
    "documents": "the number of texts",
    "frequencies": "the number of texts with each hashed word, which can show whether any text has a guessed name",
}


def proposed_inputs(source: Path, files: Path) -> str:
    """Copy a trial's list among a proposal's files, and return its hash. Raises `InvalidConfig` for an invalid one."""
    content = read_limited(source)
    parse_inputs(content, str(source))
    write_atomic(files / INPUTS_FILE, content)
    return sha256_of(files / INPUTS_FILE, "the list of inputs")


def tell_inputs(draft: Charter, request: Request) -> None:
    """Show the proposer all that the list reveals. Raises `InvalidConfig` if the job cannot have it."""
    inputs = inputs_of(draft, request.files)
    if inputs is None:
        return
    person = request.dataset.person_column()
    for feature in (*inputs.features(), *_union_features(inputs)):
        is_person = person is not None and matched_names([feature.name], [person]) == (person,)
        if is_person and feature.categories is not None:
            raise InvalidConfig(
                f"the list of inputs has the values of {feature.name!r}, which are your dataset's ids of persons; "
                "leave that column out of p2pfl.fit and p2pfl.union, and run the trial again"
            )
    request.tell("all whom you invite will see this list of inputs, which comes from the trial's rows:")
    for feature in _union_features(inputs):
        request.tell(f"- {_feature_text(feature, most=None)}")
    for branch in inputs.branches():
        for feature in _shown_features(branch):
            request.tell(f"- {_feature_text(feature, most=None)}")
        for clause in _origin_clauses(branch, most=None):
            request.tell(f"- {clause}")
    # A script may have taken a parameter from its rows, such as a function's table of names.
    for steps in dict.fromkeys(branch.steps for branch in inputs.branches() if "=" in branch.steps):
        request.tell(f"- the steps {printable(steps)}")
    if inputs.unions or any(feature.categories and not feature.is_written for feature in inputs.features()):
        request.tell(f"it has the values of which a site in the trial, or a member in its survey, has {FEW_ROWS} rows")


def input_facts(job: Job[Charter]) -> Iterator[Fact]:
    """Yield which columns the job expects, and what is summed of them."""
    try:
        inputs = None if job.charter.model.inputs is None else inputs_of(job.charter, job.files)
    except InvalidConfig:  # An approval refuses such a job, and says why.
        yield Fact("reads", "inputs", f"the columns in {INPUTS_FILE}, which is not here or not valid")
        return
    if inputs is None:
        return
    features = _union_features(inputs) + [each for branch in inputs.branches() for each in _shown_features(branch)]
    clauses = [_feature_text(feature, _NAMED_CATEGORIES) for feature in features[:_NAMED_COLUMNS]]
    if len(features) > _NAMED_COLUMNS:
        clauses.append(f"{len(features) - _NAMED_COLUMNS} more are in the job's file {INPUTS_FILE}")
    for branch in list(inputs.branches())[:_NAMED_COLUMNS]:
        clauses += _origin_clauses(branch, _NAMED_COLUMNS)
    opening = "p2pfl run --alone --rounds 1 checks your file against these inputs, and sends nothing"
    yield Fact("reads", "inputs", "; ".join([opening, *clauses]))
    if job.charter.shared is not None and job.charter.shared.sums_statistics and (summed := _summed_clauses(inputs)):
        yield Fact("others_learn", "p2pfl.fit", "; ".join(summed), is_prominent=True)


def _union_features(inputs: Inputs) -> list[Feature]:
    """Return each result of `p2pfl.union` as the column of an encoder, which is described alike."""
    return [Feature(name=each.name, kind="category", categories=each.values) for each in inputs.unions if each.values]


def _shown_features(branch: ListedBranch) -> list[Feature]:
    """Return a branch's features. Labels are listed as the column 0 of an array, which would tell a reader nothing."""
    if branch.steps == "LabelEncoder()" and branch.columns == ("0",):
        return [feature.model_copy(update={"name": "labels"}) for feature in branch.features]
    return list(branch.features)


def _summed_clauses(inputs: Inputs) -> list[str]:
    names: dict[tuple[Part, ...], list[str]] = {}
    for branch in inputs.branches():
        if branch.summed and branch.features:
            parts = tuple(part for part in _SUMMED if part in branch.summed)
            names.setdefault(parts, []).extend(feature.name for feature in branch.features)
    clauses = []
    for parts, columns in names.items():
        clauses += [f"others learn these totals of {_some(columns, _NAMED_COLUMNS)}", *map(_SUMMED.__getitem__, parts)]
    return clauses


def _origin_clauses(branch: ListedBranch, most: int | None) -> list[str]:
    """Return which columns of a member's file a branch reads, if its features have other names or only numbers."""
    names = tuple(feature.name for feature in branch.features)
    if names == branch.columns:
        return []
    return [f"{_some(names, _NAMED_CATEGORIES)} are computed from the columns {_some(branch.columns, most)}"]


def _feature_text(feature: Feature, most: int | None) -> str:
    clauses = []
    if feature.center is not None and feature.scale:
        clauses.append(f"lies near {feature.center!r} with a spread of {feature.scale:g}")
    elif feature.center is not None:
        clauses.append(f"is constant at {feature.center!r}")
    if feature.categories is not None:
        clauses.append(f"has the categories {_some(feature.categories, most)}")
    if not clauses:
        clauses.append("holds text" if feature.kind == "text" else "holds numbers")
    if feature.has_missing:
        clauses.append("has missing values")
    return "; ".join(f"{_quoted(feature.name)} {clause}" for clause in clauses)


def _some(values: Sequence[Category], most: int | None) -> str:
    shown = ", ".join(map(_quoted, values[:most]))
    return shown if most is None or len(values) <= most else f"{shown}, … ({len(values)})"


def _quoted(value: Category) -> str:
    """Return a value of the proposer's such that it cannot pass for a clause of the summary."""
    if isinstance(value, str):
        return '"' + printable(value).replace('"', "'").replace(";", ",") + '"'
    return json.dumps(value)
