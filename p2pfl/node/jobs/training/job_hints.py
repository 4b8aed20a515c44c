"""A job's hints in a proposal, and in words for those who approve it."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from p2pfl.core.charter import Charter
from p2pfl.core.settings import validate
from p2pfl.core.terms.hints import HintTerms
from p2pfl.core.text import printable
from p2pfl.node.charter.inherited_clip import changes_of_updates
from p2pfl.node.jobs.kind import Fact, Request

if TYPE_CHECKING:  # It loads networkx, which a standing peer does not need.
    from p2pfl.node.jobs.training.job_file import JobFile


def with_hints(draft: Charter, request: Request, given: "JobFile", before: Charter | None) -> Charter:
    """Return the draft with the given hints or an earlier job's, as far as they hold, and tell what they reveal.

    They come from rows, and no noise covers them, so a job with DP has none.
    """
    if given.hints is False or draft.privacy is not None:
        return draft
    values: dict[str, Any] = {} if before is None or before.hints is None else before.hints.model_dump()
    if (
        before is not None
        and values.get("updates")
        and (changed := changes_of_updates(before.training, draft.training))
    ):
        request.tell(f"the length of the trial's updates is left out, because {changed[0]} differs")
        del values["updates"]
    values |= given.hints or {}
    if not draft.training.rounds:
        values.pop("updates", None)
    if not (values := {key: value for key, value in values.items() if value}):
        return draft
    hints = validate(HintTerms, values, "the job: hints")
    if hints.names:
        request.tell(
            f"the job has digests of {_variables(hints)}, against which all whom you invite can test guesses; "
            "--set hints.names=false leaves them out"
        )
    if hints.updates:
        request.tell(
            "the job has the rough length and steps of the trial's longest update, which stop a member's far longer "
            "one; --set hints.updates=false leaves them out"
        )
    draft = draft.model_copy(update={"hints": hints})
    validate(Charter, draft.model_dump(), "the job")
    return draft


def hint_facts(charter: Charter) -> Iterator[Fact]:
    """Yield what a member's script is compared with, and what that shows."""
    hints = charter.hints or HintTerms()
    if hints.names:
        shown = (
            f"your script stops unless it has the trial's values in {_variables(hints)}, so the proposer, and whoever "
            "guesses these, learns whether yours are equal; p2pfl run --alone checks that, and sends nothing"
        )
        yield Fact("others_learn", "equal names", shown)
    if hints.update_for(charter.parameters):
        shown = (
            "your script stops if its first update is far longer than the trial's; the others notice only its absence"
        )
        yield Fact("others_learn", "first update", shown)


def _variables(hints: HintTerms) -> str:
    return printable(", ".join(hints.names or ()))
