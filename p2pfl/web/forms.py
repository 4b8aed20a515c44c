"""The forms that propose a job, and how their fields become what `p2pfl.Consortium` takes.

A form only collects values. Whether they make a valid job is checked later, by the same code as for the commands.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.web.fields import Field, Filled, values_of


@dataclass(frozen=True)
class Form:
    """The form of a kind of job."""

    name: str
    about: str
    fields: tuple[Field, ...]


_ONE_MORE = "choose at least one more"
ALL = "Tick none to use all that fit."
COLUMNS = Field("columns", "Columns", "columns", ALL)
INPUTS = Field("inputs", "Explained by", "columns", is_required=True)
TARGET = Field("target", "Column to predict", "column", is_required=True)
BY = Field("by", "Separately for each value of", "column")
TIME = Field("time", "Time until the event", "column", is_required=True)
EVENT = Field("event", "Whether the event happened", "column", is_required=True)
POSITIVE = Field("positive", "The value that counts as the event", "text", "If it is not 1 or yes.", is_rare=True)
WEIGHTS = Field("weights", "Column with the weights", "column", is_rare=True)
ESTIMANDS = {"ATE": "all rows (ATE)", "ATT": "the treated (ATT)", "ATO": "those who could have got either (overlap)"}
PROPENSITY = (
    Field("propensity", "Job with a propensity model", "text", "The id of a logistic regression.", is_rare=True),
    Field("estimand", "With that model, weigh to resemble", "choice", choices=ESTIMANDS, is_rare=True),
)
NOT_MONOTONE = Field("not_monotone", "Numbers with which the risk may rise and fall", "columns", is_rare=True)
CLUSTER = Field("cluster", "Column that says which rows belong together", "column", is_rare=True)
TIMES = Field("times", "Survival at these times", "expression", "For example: 180, 365")
START = Field("start", "Time at which a row enters", "column", is_rare=True)
COMPETING = Field("competing", "Values that are competing events", "list", is_rare=True)
EVERY_EVENT = Field("every_event", "The exact curve, which shows the time of each event", "flag", is_rare=True)
SCALES = {
    "": "no test",
    "km": "yes, on the scale of the curve",
    "log": "yes, on the log of the time",
    "identity": "yes, on the time itself",
}
ZPH = Field("zph", "Test proportional hazards", "choice", choices=SCALES)
PARAMETERS = Field(
    "parameters", "Parameters", "expression", "Such as lr=0.01,0.1 epochs=2. Several values make a series."
)
ROUNDS = Field("training.rounds", "Rounds", "whole", is_rare=True)
MORE_ROUNDS = Field("training.rounds", "Further rounds", "whole", is_required=True)
FORMULA = Field("formula", "Formula", "expression", is_required=True)
IN_FORMULA = ("target", "time", "event", "inputs", "random_intercept")
"""The fields from which the page makes a formula."""
FEWEST = Field("min_members", "Fewest members", "whole", "Leave it empty if all must take part.", is_rare=True)
MIN_ROWS = "Fewest rows behind a number"
OWN_MIN_ROWS = Field("options.min_rows", MIN_ROWS, "whole", is_rare=True)
EXPOSED = Field(
    "options.consent",
    "I agree",
    "members",
    "Only needed if earlier studies had other members. The others can then work out the totals of those whom you tick.",
    is_rare=True,
)
CONSENT_IS_NEEDED = (
    "Earlier studies had other members. By comparing them, the others can work out the totals of those whom you tick."
)
LEVELS = Field(
    "levels", "All values of a column", "levels", "A line for each column: region = north, south", is_rare=True
)
MERGE_RARE = Field("merge_rare", "Join rare values with the reference", "flag", is_rare=True)
ROBUST = Field("robust", "Robust errors", "flag", is_rare=True)
HELD_OUT = Field("held_out", "Share of rows held out", "number", "For example: 0.2", is_rare=True)
WHERE = Field("where", "Only rows where", "expression", "For example: age >= 40 and region != 'north'", is_rare=True)
STUDY = (
    WHERE,
    Field("complete", "Only rows that also have", "columns", "So that several models get the same rows.", is_rare=True),
    LEVELS,
    Field("min_rows", MIN_ROWS, "whole", is_rare=True),
    Field("open_sums", "Allow two members, who then learn each other's sums", "flag", is_rare=True),
    FEWEST,
    EXPOSED,
)
NOISE = Field(
    "epsilon",
    "Privacy budget (epsilon)",
    "number",
    "Leave it empty for an exact answer. 1 hides a person well, and 8 weakly. With noise, tick the columns, and "
    "list the values of each category under More settings.",
)
COLLUDERS = Field("colluders", "Members that may collude", "whole", is_rare=True)
WITH_NOISE = (NOISE, *STUDY, COLLUDERS)
"""The common fields of the studies that are offered with noise."""
IDS = Field("options.id", "Column that identifies a person", "columns", "Usually one.", is_required=True)
ORDER_OF_IDS = "In the same order as at the other members."
OWN_COLUMNS = Field("options.columns", "Your columns that the model may use", "columns", ALL)
FAMILIES = {"logistic": "yes or no", "linear": "a number", "poisson": "a count", "gamma": "a positive amount"}
FURTHER_FAMILIES = {
    "negative-binomial": "a count that varies widely", "multinomial": "one of several classes",
    "ordinal": "a grade, such as 1 to 5",
}  # fmt: skip
SHOW_MEMBERS = Field("show_members", "Show each member's own estimates to all", "flag")
ACTIONS = {
    "count": "count the common people",
    "match": "find the common people",
    "value": "value the partners' columns",
    "train": "train a joint model",
    "transfer": "give each partner a model of its own",
}
CONTRIBUTIONS = (
    Field(
        "with_contributions",
        "Estimate what each member contributes",
        "flag",
        "All then see how good each one's data is, and the job has no differential privacy.",
    ),
    Field("contributions.fee", "Fee of each member", "number", "With contributions. No money moves.", is_rare=True),
    Field("contributions.price", "What a member earns for each round", "number", is_rare=True),
)
EPSILON = Field(
    "epsilon",
    "Privacy budget (epsilon)",
    "expression",
    "Leave it empty for 3. A larger one protects each row less, and costs less accuracy. Write none for no "
    "differential privacy.",
)
EPSILON_AGAIN = replace(
    EPSILON,
    hint="A larger one protects each row less, and costs less accuracy. Write none for no differential privacy.",
    is_required=True,
)
KEPT_INPUTS = Field("columns", "Columns", "columns", "Untick those that a member lacks.", is_required=True)
MODELS = {"": "the usual one", "regression": "regression", "trees": "trees"}
CONSENTS = {
    "trees": "open leaves, which show the proposer your answers to the trees for each scored person",
    "more-steps": "more scores for each person than usual",
    "reasons": "naming the columns that speak most against each person",
    "transfers": "matching by oblivious transfers, with which a cheating proposer can test any number of ids",
}
VERTICAL_CONSENT = Field("options.consent", "I agree", "choices", choices=CONSENTS)
TAGS = {
    "": "on a curve, which limits what a cheater can test",
    "transfers": "by oblivious transfers, faster for large tables",
}
KEPT_IN_IDS = {"zeros": "leading zeros", "case": "capital letters", "spaces": "inner spaces"}
PREDICTS = {"": "as its values suggest", "classes": "one of several classes", "number": "a number"}

FORMS = {
    "describe": Form(
        "Description", "Counts, means and quartiles over all members' rows.", (COLUMNS, BY, WEIGHTS, *WITH_NOISE)
    ),
    "balance": Form(
        "Balance",
        "How far groups differ, before and after weighting. It needs a column with weights, or a propensity model.",
        (
            Field("by", "Column with the groups", "column", is_required=True),
            replace(WEIGHTS, hint="Either choose one, or name a propensity model below.", is_rare=False),
            *(replace(field, is_rare=False) for field in PROPENSITY),
            COLUMNS,
            *STUDY,
        ),
    ),
    "crosstab": Form(
        "Cross table",
        "How often the values of two columns occur together.",
        (Field("columns", "Two columns", "columns", is_required=True), *WITH_NOISE),
    ),
    "compare": Form(
        "Comparison",
        "Whether numbers differ between groups.",
        (Field("by", "Column with the groups", "column", is_required=True), COLUMNS, *STUDY),
    ),
    "correlation": Form("Correlation", "Which numbers rise and fall together.", (COLUMNS, BY, *STUDY)),
    "regression": Form(
        "Regression",
        "What explains an outcome, with confidence intervals.",
        (
            TARGET,
            Field("family", "This column holds", "choice", choices=FAMILIES | FURTHER_FAMILIES),
            INPUTS,
            Field("member_intercepts", "Give each member its own intercept", "flag", "Recommended if members differ."),
            POSITIVE,
            WEIGHTS,
            *PROPENSITY,
            MERGE_RARE,
            ROBUST,
            CLUSTER,
            *WITH_NOISE,
        ),
    ),
    "mixed": Form(
        "Mixed model",
        "What explains a number, if rows belong together, such as the patients of one ward.",
        (
            TARGET,
            INPUTS,
            replace(CLUSTER, key="random_intercept", is_rare=False),
            Field("member_clusters", "Or: each member's rows belong together", "flag"),
            Field("method", "Method", "choice", choices={"": "REML", "ML": "ML"}, is_rare=True),
            MERGE_RARE,
            *STUDY,
        ),
    ),
    "meta": Form(
        "Meta-analysis",
        "Each member fits its own regression, and the estimates are pooled.",
        (
            TARGET,
            Field("family", "This column holds", "choice", choices=FAMILIES),
            INPUTS,
            SHOW_MEMBERS,
            Field("method", "Method", "choice", choices={"": "DerSimonian-Laird", "REML": "REML"}, is_rare=True),
            POSITIVE,
            *STUDY,
        ),
    ),
    "survival": Form(
        "Survival curve",
        "How long it takes until an event.",
        (TIME, EVENT, BY, TIMES, POSITIVE, COMPETING, START, WEIGHTS, *PROPENSITY, EVERY_EVENT, *WITH_NOISE),
    ),
    "cox": Form(
        "Cox regression",
        "What makes an event come sooner.",
        (TIME, EVENT, INPUTS, ZPH, POSITIVE, WEIGHTS, *PROPENSITY, MERGE_RARE, ROBUST, CLUSTER, *STUDY),
    ),
    "iv": Form(
        "Information value",
        "How much each column says about an outcome.",
        (TARGET, COLUMNS, POSITIVE, NOT_MONOTONE, *STUDY),
    ),
    "scorecard": Form(
        "Scorecard",
        "Points for each column, as in credit scoring.",
        (
            TARGET,
            COLUMNS,
            POSITIVE,
            NOT_MONOTONE,
            Field("min_iv", "Least information value of a column", "number", is_rare=True),
            *WITH_NOISE,
        ),
    ),
    "evaluate": Form(
        "Evaluation",
        "How well a score in your tables predicts an outcome.",
        (
            Field("score", "Column with the score", "column", is_required=True),
            Field("higher_is_safer", "A higher score is safer", "flag"),
            TARGET,
            POSITIVE,
            *WITH_NOISE,
        ),
    ),
    "trees": Form(
        "Boosted trees",
        "A strong model for tables, grown on secret shares.",
        (
            TARGET,
            COLUMNS,
            Field("predicts", "Predict it as", "choice", choices=PREDICTS, is_rare=True),
            Field("trees", "Number of trees", "whole", is_rare=True),
            Field("depth", "Depth of a tree", "whole", is_rare=True),
            Field("bins", "Bins of a number", "whole", is_rare=True),
            Field("patience", "Stop after so many trees without gain", "whole", is_rare=True),
            HELD_OUT,
            *STUDY,
        ),
    ),
    "training": Form(
        "Training",
        "A neural network that predicts a column.",
        (TARGET, COLUMNS, EPSILON, *CONTRIBUTIONS, ROUNDS, FEWEST),
    ),
    "vertical": Form(
        "Vertical job",
        "For members with different columns about the same people.",
        (
            Field("action", "What to do", "choice", choices=ACTIONS),
            IDS,
            Field("target", "Column to predict", "column", "Only for values and models."),
            OWN_COLUMNS,
            Field("partner_columns", "Only these columns of a partner", "pairs", "For example: shop:returns,basket"),
            Field("model", "Kind of joint model", "choice", choices=MODELS, is_rare=True),
            Field("steps", "Scores for each person", "whole", is_rare=True),
            HELD_OUT,
            Field("seed", "Number that draws the held-out rows", "whole", is_rare=True),
            Field("held_out_from", "Hold out from a date on", "pairs", "For example: opened=2024-07-01", is_rare=True),
            POSITIVE,
            WEIGHTS,
            Field("options.person", "Columns of the id that name a person", "columns", is_rare=True),
            Field("keep", "In ids, keep", "choices", choices=KEPT_IN_IDS, is_rare=True),
            Field("tags", "Match ids", "choice", choices=TAGS, is_rare=True),
            Field("waive_label_limits", "Allow so many sums that partners may compute my labels", "flag", is_rare=True),
        ),
    ),
}
INVITE = Field("members", "Invite", "members", is_required=True)
TITLE = Field("title", "Title", "text", "All members see the title and the note.")
NOTE = Field("note", "Note for the others", "lines")
COMMON = (INVITE, TITLE, NOTE)
DATASET = Field("dataset", "Your dataset", "choice")
"""Every form has this choice before its fields."""


def all_fields() -> Iterator[Field]:
    """Yield the fields of all forms, and those of approvals."""
    for form in FORMS.values():
        yield from form.fields
    yield from (*COMMON, MORE_ROUNDS, OWN_MIN_ROWS, VERTICAL_CONSENT, PARAMETERS, FORMULA, EPSILON_AGAIN, KEPT_INPUTS)
    yield DATASET


def job_of(kind: str, filled: Filled) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a filled form as the content of a job's file, and the proposer's options."""
    values = settings_of((*FORMS[kind].fields, *COMMON), filled)
    if kind == "balance" and "weights" not in values:
        raise WEIGHTS.error("choose one, or fill in --propensity")
    options = values.pop("options", {})
    return {"kind": kind, **values}, options


def settings_of(fields: Sequence[Field], filled: Filled) -> dict[str, Any]:
    """Return filled fields as the keys of a job's file, with the proposer's own choices under `options`."""
    values = values_of(fields, filled)
    if "event" in values and values["event"] == values.get("time"):
        raise EVENT.error("this column is the time; choose one that says whether the event happened")
    if "inputs" in values:
        _make_formula(values)
    elif "columns" in values:
        _leave_out_outcome(values)
    _choose_weights(values)
    _choose_contributions(values)
    if "partner_columns" in values:
        values["partner_columns"] = [each for each in values["partner_columns"].split(";") if each.strip()]
    return values


def values_for(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of the fields that give these keys of a job's file; the inverse of `settings_of`.

    A formula that no fields can give, such as one with an interaction, stays under its key.
    """
    values = dict(settings)
    if "formula" in values and (parts := _parts_of(values["formula"])):
        del values["formula"]
        values |= parts
    if values.get("propensity") and values.get("weights") in ESTIMANDS:
        values["estimand"] = values.pop("weights")
    if "contributions" in values:
        values["with_contributions"] = True
    if picked := values.get("partner_columns"):
        values["partner_columns"] = "; ".join(f"{name}:{','.join(columns)}" for name, columns in picked.items())
    return values


def _parts_of(formula: str) -> dict[str, Any]:
    """Return the values from which `_make_formula` makes a formula; none if there are no such."""
    left, _, right = (side.strip() for side in formula.partition("~"))
    outcome, inputs = ([name.strip().strip("`") for name in side.split("+")] for side in (left, right))
    parts: dict[str, Any] = dict(zip(("time", "event") if len(outcome) > 1 else ("target",), outcome, strict=False))
    if inputs[-1].startswith("(1 | "):
        parts["random_intercept"] = inputs.pop().removeprefix("(1 | ").removesuffix(")").strip("`")
    parts["inputs"] = inputs
    made = dict(parts)
    with suppress(InvalidConfig):
        _make_formula(made)
    return parts if made.get("formula") == formula and inputs else {}


# Each of these four turns fields that only the page has into the keys of a job's file.


def _make_formula(values: dict[str, Any]) -> None:
    outcome = [values.pop(key) for key in ("target", "time", "event") if key in values]
    cluster = values.pop("random_intercept", None)
    terms = [_in_formula(name) for name in values.pop("inputs") if name not in (*outcome, cluster)]
    if not terms:
        raise INPUTS.error(_ONE_MORE)
    if cluster is not None:
        terms.append(f"(1 | {_in_formula(cluster)})")
    values["formula"] = f"{' + '.join(map(_in_formula, outcome))} ~ {' + '.join(terms)}"


def _leave_out_outcome(values: dict[str, Any]) -> None:
    # People tick all columns, and mean all but the one to predict or to group by.
    values["columns"] = [name for name in values["columns"] if name not in (values.get("target"), values.get("by"))]
    if not values["columns"]:
        raise COLUMNS.error(_ONE_MORE)


def _choose_weights(values: dict[str, Any]) -> None:
    # With a propensity model, the term `weights` names the estimand, and no column.
    estimand = values.pop("estimand", "ATE")
    if "propensity" not in values:
        return
    if "weights" in values and values["weights"] != estimand:  # The form names a column of weights too.
        raise WEIGHTS.error("a propensity model gives the weights; leave it empty")
    values["weights"] = estimand


def _choose_contributions(values: dict[str, Any]) -> None:
    if values.pop("with_contributions", False):
        values.setdefault("contributions", {})
    elif "contributions" in values:
        raise CONTRIBUTIONS[0].error(
            "a fee and a price apply only with contributions; tick that box, or leave them empty"
        )


def _in_formula(name: str) -> str:
    if "`" in name:
        raise InvalidConfig(
            f"the column {name!r} has a ` in its name, which no formula can hold; rename it", column=name
        )
    return name if name.isalpha() or (name.isascii() and name.isidentifier()) else f"`{name}`"
