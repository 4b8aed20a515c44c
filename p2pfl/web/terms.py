"""Lists the terms that a member signs with a job, in words, and how they differ from those of an earlier job.

The confirm step of a proposal and the approver's page show the same `Sheet`. It is made from the proposal and its
charter, and never from a form.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.ledger import Propose
from p2pfl.core.terms.series import parameters_text
from p2pfl.node.consortium.continuation_notes import changed_datasets, lacked_training
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import open_job
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.jobs.kind import Job, Values
from p2pfl.web import forms
from p2pfl.web.families import page_of
from p2pfl.web.fields import Field
from p2pfl.web.language import reword, texts_in, translate
from p2pfl.web.term_labels import ABOUT_COLUMNS, BY_NAME, IF_MISSING, LABELS, OF_A_COLUMN

NOT_CHOSEN = {
    *BaseCharter.model_fields, "study.kind", "exposed", "engine", "rho", "needs_p2pfl_0_3", "vertical.needs_p2pfl_0_3",
}  # fmt: skip
"""Keys that describe the consortium or the approvals, or follow from other terms."""
OF_EACH_CONTINUATION = ("model.sha256", "model.seed", "shared.totals")
_FIELD_OF_TERM = {"privacy.examples.epsilon": "epsilon", "task.table.target.column": "target"}


class Term(NamedTuple):
    """One term of a job.

    Attributes:
        key: its dotted key in the charter.
        name: the column or metric that it is about; empty for most.
        label: what the page calls it.
        value: as JSON has it; None if the job has no such term.
        choices: the words for its values, if a form has some.
    """

    key: str
    name: str
    label: str
    value: Any
    choices: Mapping[str, str] | None = None

    def text(self, language: str) -> str:
        """Return the value in words. Names and texts from the terms stay as they are."""
        if self.value is None:
            return translate(language, IF_MISSING.get(self.key, "not set"))
        if self.key in ABOUT_COLUMNS and isinstance(self.value, Mapping):
            parts = ((translate(language, OF_A_COLUMN.get(key) or key), each) for key, each in self.value.items())
            return "; ".join(f"{part}: {_text(language, each, {})}" for part, each in parts)
        return _text(language, self.value, self.choices or {})


@dataclass
class Comparison:
    """How a job differs from an earlier one.

    Attributes:
        earlier: that job's id.
        is_continued: whether the job begins with its model. Otherwise it repeats it.
        is_in_ledger, is_known: whether this member has that job's proposal, and its terms.
        changes: each term that differs, as it was and as it is.
        datasets: each member that gives another dataset, with both names.
        lacks: the training that other continuations have added meanwhile, if any.
    """

    earlier: str
    is_continued: bool
    is_in_ledger: bool
    is_known: bool = False
    newcomers: list[str] = field(default_factory=list)
    left_out: list[str] = field(default_factory=list)
    changes: list[tuple[Term, Term]] = field(default_factory=list)
    datasets: list[tuple[str, str, str]] = field(default_factory=list)
    lacks: str = ""


@dataclass(frozen=True)
class Sheet:
    """All that a member signs with a job.

    Attributes:
        proposal: has the title, the note and the invited members.
        has_own_title: whether p2pfl has made the title from the terms, so that it may be translated.
        main, others: the terms that people choose, and those that the page folds away.
        variants: for the draft of a series, the parameters of each job.
    """

    proposal: Propose
    has_own_title: bool
    main: list[Term]
    others: list[Term]
    variants: list[str]
    comparisons: list[Comparison]

    def signed(self) -> tuple[Any, ...]:
        """Return what must not change between the confirm step and the signature."""
        proposal = self.proposal.model_dump(exclude={"files"})  # The file of the terms has a random part.
        return proposal, self.main, self.others, self.variants


def sheet_of(file: LedgerFile, job: Job[Any], dataset: str | None = None) -> Sheet:
    """Return a job's terms. `dataset` is the one that this member names."""
    page = page_of(job.kind)
    main_keys = page.main_keys(job)
    terms = terms_of(job)
    earlier = ((JobFolder(job.folder).like(), False), (job.continues, True))
    return Sheet(
        proposal=proposal_in(job),
        has_own_title=proposal_in(job).title == page.own_title(job),
        main=[term for term in terms if term.key in main_keys and term.value is not None],
        others=[term for term in terms if term.key not in main_keys and term.value is not None],
        variants=[parameters_text(each) for each in job.variants],
        comparisons=[_compared(file, job, other, dataset, is_continued=flag) for other, flag in earlier if other],
    )


def shown_title(language: str, file: LedgerFile, job_id: str) -> str:
    """Return a job's title. It is translated only if p2pfl has made it from the terms."""
    entries = file.ledger.job(job_id)
    title = "" if entries is None or entries.proposal is None else entries.proposal.title.strip()
    stem = re.sub(r" \(\d+ of \d+\)$", "", title)  # without its place in a series
    if entries is None or stem.endswith("...") or reword(language, stem) == stem:  # Half a clause has no translation.
        return title or job_id[:8]
    with suppress(P2pflError):  # This member was not invited, or lacks the job's files.
        job = open_job(file, entries)
        if stem == page_of(job.kind).own_title(job):
            names = frozenset(texts_in(job.charter))
            return reword(language, stem, names) + title.removeprefix(stem).replace(" of ", " / ")
    return title


def terms_of(job: Job[Any]) -> list[Term]:
    """Return the terms in a job's charter, after those that sum up several of them."""
    values = job.charter.model_dump(mode="json", exclude_none=True)
    if isinstance(job.charter, Charter):
        values["training"]["algorithm"] = job.charter.training.algorithm_name
    summed_up = [Term(each.key, "", each.label, value) for each, value in page_of(job.kind).summed_up(job).items()]
    return [*summed_up, *_terms_in(job.kind, "", values)]


def label_of(kind: str, key: str) -> str | None:
    """Return what the page calls a term; None for a table of further terms."""
    if (of_form := _field_of(kind, key)) is not None:
        return of_form.label
    return LABELS.get(key)


def _terms_in(kind: str, prefix: str, table: Values) -> Iterator[Term]:
    for part, value in table.items():
        key = prefix + part
        if key in NOT_CHOSEN or value in ("", [], {}):
            continue
        label = label_of(kind, key)
        if key in BY_NAME:
            yield from (Term(key, name, LABELS[key], each) for name, each in value.items())
        elif key == "task.table.target":
            yield from _terms_in(kind, f"{key}.", {"column": value["column"]})
            yield Term(key, "", LABELS[key], {name: each for name, each in value.items() if name != "column"})
        elif label is None and isinstance(value, Mapping):
            yield from _terms_in(kind, f"{key}.", value)
        else:
            of_form = _field_of(kind, key)
            yield Term(key, "", label or key, value, of_form.choices if of_form else None)


def _field_of(kind: str, key: str) -> Field | None:
    """Return the field that fills a term: of the job's own form, or else of another."""
    if key in LABELS:
        return None
    name = _FIELD_OF_TERM.get(key) or key.removeprefix("study.").removeprefix("vertical.")
    own = forms.FORMS[kind].fields if kind in forms.FORMS else ()
    others = forms.all_fields() if "." in key else (forms.PARAMETERS,)  # A training's `model` is a table.
    return next((each for each in (*own, *others) if each.key == name), None)


def _compared(file: LedgerFile, job: Job[Any], other: str, dataset: str | None, *, is_continued: bool) -> Comparison:
    entries = file.ledger.job(other)
    comparison = Comparison(other, is_continued, is_in_ledger=entries is not None and entries.proposal is not None)
    if is_continued:
        comparison.lacks = lacked_training(file, job)
    with suppress(InvalidConfig):  # This member was not invited, or has lost the job's files.
        earlier = open_job(file, file.find(other))
        comparison.is_known = True
        # A model holds what those members have taught it that took part, and not all who were invited.
        before = set(earlier.charter.names() if is_continued else proposal_in(earlier).invited)
        comparison.newcomers = sorted(set(proposal_in(job).invited) - before)
        comparison.left_out = sorted(before - set(proposal_in(job).invited))
        comparison.datasets = list(changed_datasets(file, job, other, dataset))
        ignored = ("series", *OF_EACH_CONTINUATION) if is_continued else ("series",)
        comparison.changes = [pair for pair in _changes(earlier, job) if pair[0].key not in ignored]
    return comparison


def _changes(earlier: Job[Any], job: Job[Any]) -> Iterator[tuple[Term, Term]]:
    before, now = ({term[:2]: term for term in (*_of_proposal(each), *terms_of(each))} for each in (earlier, job))
    for place, term in (now | before).items():
        old, new = (each.get(place, term._replace(value=None)) for each in (before, now))
        is_listed_column = (
            term.key in ABOUT_COLUMNS and term.name and None in (old.value, new.value)
        )  # Another term lists the columns.
        if old.value != new.value and not is_listed_column:
            yield old, new


def _of_proposal(job: Job[Any]) -> Iterator[Term]:
    proposal = proposal_in(job)
    own_title = proposal.title == page_of(job.kind).own_title(job)  # It changes with the terms.
    fewest = "all" if proposal.min_members == len(proposal.invited) else proposal.min_members
    yield Term("title", "", forms.TITLE.label, None if own_title else proposal.title)
    yield Term("note", "", forms.NOTE.label, proposal.note or None)
    yield Term("min_members", "", forms.FEWEST.label, fewest, {"all": "all who are invited"})


def proposal_in(job: Job[Any]) -> Propose:
    """Return the proposal of a job that `open_job` has made."""
    if job.proposal is None:
        raise TypeError("the job was not made by open_job")
    return job.proposal


def _text(language: str, value: Any, choices: Mapping[str, str]) -> str:
    match value:
        case None:
            return translate(language, "not set")
        case bool():
            return translate(language, "yes") if value else translate(language, "no")
        case float():
            return f"{value:.15g}"
        case str() if value in choices:
            return translate(language, choices[value])
        case list():
            return ", ".join(_nested(language, each, choices) for each in value)
        case dict():
            return "; ".join(f"{name} = {_nested(language, each, choices)}" for name, each in value.items())
    return str(value)


def _nested(language: str, value: Any, choices: Mapping[str, str]) -> str:
    text = _text(language, value, choices)
    return f"({text})" if isinstance(value, list | dict) else text
