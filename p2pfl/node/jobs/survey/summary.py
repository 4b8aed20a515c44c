"""What an approver reads about a survey, and how lists of values are shown."""

from collections.abc import Sequence

from p2pfl.core.inputs import FEW_ROWS, Lists
from p2pfl.core.survey import SurveyCharter, SurveyTerms, Value
from p2pfl.core.terms.series import parameters_text
from p2pfl.core.text import counted, printable, size_text
from p2pfl.core.verdict import Judgment, Verdict
from p2pfl.crypto.union_table import WIDTH, cells_for
from p2pfl.node.jobs.carried_script import script_facts
from p2pfl.node.jobs.kind import Fact, Job

SHOWN_VALUES = 12
_NAMED_LISTS = 80
JUDGMENT = Judgment(
    Verdict.PEOPLE,
    "Every member learns each value as it is written, without noise, and a rare one can point to a few people. "
    "Whoever knows all other members' values learns those that only you have.",
)
_LEARNED = (
    "the union of each list, and which of their own values nobody else has; not how many members have a value; "
    "among three members, one that knows the proposer's values learns those that only the third has; "
    "a table that overflows still gives up values; a malicious member can change the result"
)


def survey_title(terms: SurveyTerms) -> str:
    """Return the title of a survey whose proposer gives none."""
    return f"the values of {counted(len(terms.lists), 'list')}"


def survey_facts(job: Job[SurveyCharter]) -> list[Fact]:
    terms = job.charter.survey
    size = size_text(8 * WIDTH * cells_for(terms.size))
    names = ", ".join(map(_quoted_name, terms.lists[:_NAMED_LISTS]))
    if len(terms.lists) > _NAMED_LISTS:
        names += f", … ({len(terms.lists)})"
    reads = f"your script's lists {names}; your script selects the columns"
    if job.charter.parameters:
        reads += f"; it gets the parameters {parameters_text(job.charter.parameters)}"
    sends = (
        f"one table of {size} under secure aggregation, with your classes and each value that at least {FEW_ROWS} of "
        "your rows have; your script first shows them, and asks"
    )
    code = [Fact("code", "code", "your own script, up to p2pfl.join; nothing is trained")]
    if job.charter.script is not None:
        code = list(script_facts(job))
        sends += "; its code can send anything else"
    return [
        Fact("reads", "it reads", reads, is_prominent=True),
        Fact("sends", "it sends", sends),
        Fact("others_learn", "others learn", _LEARNED, is_prominent=True),
        Fact("noise", "noise", "none: the values are exact"),
        *code,
        Fact("members", "who takes part", job.who()),
    ]


def list_lines(lists: Lists, most: int | None) -> list[str]:
    """Return a line for each list that has values, with at `most` so many of them."""
    lines = [f"  {_quoted_name(name)}: {_values_text(values, most)}" for name, values in lists.items() if values]
    return lines or ["  no value"]


def _quoted_name(name: str) -> str:
    """Return a name of the proposer's such that it cannot pass for a clause of the summary."""
    return '"' + printable(name).replace('"', "'").replace(";", ",") + '"'


def _values_text(values: Sequence[Value], most: int | None) -> str:
    shown = ", ".join(map(repr, values[:most]))
    if len(values[:most]) < len(values):
        return f"{counted(len(values), 'value')}, such as {shown}"
    return f"{counted(len(values), 'value')}: {shown}"
