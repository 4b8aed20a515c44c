"""The web page's forms that propose a job to the other members: a new job, "propose again", and "continue training".

For each, `..._form` renders it, and `..._arguments` turns the submitted values into the arguments of
`p2pfl.Consortium.propose`, which `buttons.py` then calls. A `Visit` is one HTTP request; `visit.filled` has the values
of its form. A field with the key "options.NAME" fills `NAME` in the argument `options`.

`forms.EXPOSED` is the field for a *consent*. If a study (a statistical job) has other members than earlier ones,
comparing the results can expose some members' totals. The proposer agrees to that by ticking a box for each of these.
"""

import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from starlette.responses import Response

from p2pfl.core.errors import InvalidConfig, P2pflError, about_settings
from p2pfl.core.terms.series import grid_from
from p2pfl.node.consortium.dataset_choice import kept_dataset
from p2pfl.node.consortium.dataset_names import other_budgets
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.jobs.kind import Checked, Job, OwnJob
from p2pfl.web import content, forms
from p2pfl.web.approval import earlier_options
from p2pfl.web.families import page_of
from p2pfl.web.fields import TICKED, Field, filled_from, values_of
from p2pfl.web.job_screen import approved_dataset
from p2pfl.web.language import translate
from p2pfl.web.terms import OF_EACH_CONTINUATION, Term, proposal_in, sheet_of, shown_title
from p2pfl.web.visit import NO_SUCH_PAGE, Visit

AGAIN = "Propose again"
CONTINUE = "Continue training"
_ALWAYS_GIVEN = ("members", "min_members", "title", "note")


def kinds(visit: Visit) -> Response:
    """Show the page on which the person chooses a kind of job."""
    visit.verify_proposer()
    return visit.show("kinds")


def new_form(visit: Visit, status: int = 200, **more: Any) -> Response:
    """Show the form of a kind of job.

    If a submitted form is shown again, `more` says why: it has an `error`, or under `unread` the warnings that the
    person must confirm first.
    """
    visit.verify_proposer()
    kind = _kind(visit)
    form = forms.FORMS[kind]
    values = {
        "heading": translate(visit.language, form.name),
        "about": translate(visit.language, form.about),
        "fields": _with_consent_boxes(visit, (*form.fields, *forms.COMMON)),
    }
    return _show(visit, status, kind, _chosen_dataset(visit), values | more)


def new_arguments(visit: Visit) -> dict[str, Any]:
    """Return what the form of a kind of job proposes."""
    job, options = forms.job_of(_kind(visit), visit.filled)
    return {"job": job, "dataset": _chosen_dataset(visit), "options": options}


def again_form(visit: Visit, status: int = 200, **more: Any) -> Response:
    """Show the form that proposes an earlier job's terms again. For `more`, see `new_form`."""
    visit.verify_proposer()
    return _show_with_earlier(visit, status, AGAIN, _again_fields(visit), visit.job().invited, more)


def again_arguments(visit: Visit) -> dict[str, Any]:
    """Return what the form "propose again" proposes."""
    return {"like": visit.job(), **_changes(visit, _again_fields(visit))}


def continue_form(visit: Visit, status: int = 200, **more: Any) -> Response:
    """Show the form that trains on from a finished job's model. For `more`, see `new_form`."""
    visit.verify_proposer()
    return _show_with_earlier(visit, status, CONTINUE, _continue_fields(visit), visit.job().members, more)


def continue_arguments(visit: Visit) -> dict[str, Any]:
    """Return what the form "continue training" proposes."""
    return {"continues": visit.job(), **_changes(visit, _continue_fields(visit))}


def asks_for_form(visit: Visit) -> bool:
    """Return whether a form was sent only to be shown again: to edit it, in another language, or for another dataset.

    That dataset then replaces the form's.
    """
    if other := visit.get("other_dataset"):
        visit.filled = {**visit.filled, "dataset": [other], "other_dataset": []}
    return bool(other) or visit.get("do") == "edit"


def verify_own_rows(job: OwnJob[Any], checked: Checked) -> None:
    """Refuse a filter that leaves the proposer no row. Most are typing errors, and all would approve in vain."""
    if any(note.startswith("0 rows take part") for note in checked.notes):
        raise forms.WHERE.error(
            f"no row of {job.dataset.name} meets this; correct it, or have a member with such rows propose the job"
        )


def _continue_fields(visit: Visit) -> list[Field]:
    job = content.terms_of(visit.job())
    if not page_of(job.kind).can_continue(job):
        raise InvalidConfig(NO_SUCH_PAGE)
    return list(page_of(job.kind).continue_fields(job))


def _show_with_earlier(
    visit: Visit, status: int, heading: str, fields: list[Field], members: Sequence[str], more: dict[str, Any]
) -> Response:
    """Show a form that begins with an earlier job's choices, and beside it that job's terms which have no field."""
    earlier = visit.job()
    job = content.terms_of(earlier)
    if not visit.is_sent:
        visit.filled = {**_earlier_choices(job, fields), "members": members, **visit.filled}
    sheet = sheet_of(visit.consortium.file, job)
    shown = {field.label for field in fields}
    if any(field.key == forms.INPUTS.key for field in fields):
        shown.add(forms.FORMULA.label)
    dropped = {"series", "scales"}
    if heading == CONTINUE:
        shown.add(forms.ROUNDS.label)
        dropped |= {*OF_EACH_CONTINUATION, "with_contributions", "contributions"}

    def staying(terms: list[Term]) -> list[Term]:
        without_field = (term for term in terms if term.label not in shown)
        return [term for term in without_field if dropped.isdisjoint((term.key, term.key.partition(".")[0]))]

    values = {
        "heading": translate(visit.language, heading),
        "about": shown_title(visit.language, visit.consortium.file, earlier.id),
        "fields": fields,
        "staying": (staying(sheet.main), staying(sheet.others)),
        "drops_fees": heading == CONTINUE and job.charter.contributions is not None,
    }
    return _show(visit, status, job.kind, approved_dataset(visit, earlier), values | more)


def _earlier_choices(job: Job[Any], fields: list[Field]) -> dict[str, Sequence[str]]:
    """Return the fields as they would be filled for an earlier job. A consent is given anew for each job."""
    page = page_of(job.kind)
    proposal = proposal_in(job)
    values = forms.values_for(page.settings(job)) | {"note": proposal.note}
    title = proposal.title
    if (place := getattr(job.charter, "series", None)) is not None:
        title = title.removesuffix(f" ({place.number} of {place.size})")
    if title != page.own_title(job):  # That one is made anew, since it describes the terms.
        values["title"] = title
    if proposal.min_members < len(proposal.invited):
        values["min_members"] = proposal.min_members
    options = {key: given for key, given in earlier_options(job).items() if key != forms.EXPOSED.key}
    return {**filled_from(fields, values), **options}


def _changes(visit: Visit, fields: list[Field]) -> dict[str, Any]:
    """Return the arguments that replace those of the earlier job. An empty field means what it does in a new job."""
    of_terms = [field for field in fields if field.key not in _ALWAYS_GIVEN and not field.key.startswith("options.")]
    earlier = _earlier_choices(content.terms_of(visit.job()), of_terms)
    filled = dict(visit.filled)
    for field in of_terms:
        # Boxes are in the order of the table, and the same ticks must give the same terms.
        if field.kind in TICKED and set(filled.get(field.key, ())) == set(earlier.get(field.key, ())):
            filled[field.key] = earlier.get(field.key, ())
    changes = _differing(forms.settings_of(of_terms, earlier), forms.settings_of(of_terms, filled))
    if "parameters" in changes:
        visit.verify_approver()  # Nobody has judged what other values make the script reveal.
        with about_settings(forms.PARAMETERS.key):
            changes["parameters"] = grid_from(changes["parameters"].split())
    if changes.get("contributions", {}) is None:
        changes["contributions"] = False

    # `propose` would copy the earlier job's choice for an argument that is missing.
    values = values_of([field for field in fields if field not in of_terms], filled)
    invited = {visit.consortium.name, *values["members"]}
    options = values.pop("options", {})
    for field in fields:
        if field.key in (forms.EXPOSED.key, forms.OWN_COLUMNS.key):
            options.setdefault(field.key.removeprefix("options."), [])
    if_empty = {"title": "", "note": "", "min_members": len(invited)}
    return {"dataset": _named_dataset(visit), "options": options, **if_empty, **values, **changes}


def _differing(before: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that have changed, table by table. One that is gone is None, which restores its default."""
    changes = {}
    for key in {**before, **now}:
        old, new = before.get(key), now.get(key)
        if old != new:
            changes[key] = _differing(old, new) if isinstance(old, dict) and isinstance(new, dict) else new
    return changes


def _named_dataset(visit: Visit) -> str | None:
    """Return the chosen dataset; None if a script goes on with its own data, since a name would record that table."""
    job = visit.job()
    file = visit.consortium.file
    chosen = approved_dataset(visit, job)
    with suppress(InvalidConfig):  # Such a dataset must be named.
        if not JobFolder.of(file.home, job.id).uses_dataset and chosen == kept_dataset(file, job.id):
            return None
    return chosen


def _again_fields(visit: Visit) -> list[Field]:
    job = visit.job()
    fields = page_of(job.kind).again_fields(content.terms_of(job), visit.consortium.name)
    return _with_consent_boxes(visit, fields)


def _show(visit: Visit, status: int, kind: str, dataset: str, values: dict[str, Any]) -> Response:
    """Render a form, with the dataset's columns for the fields that choose among them."""
    columns: tuple[str, ...] = ()
    try:
        if any(field.kind in ("column", "columns", "ordered") and not field.names for field in values["fields"]):
            columns = content.columns_of(visit.consortium, dataset)
        if page_of(kind).offers_derived_columns:
            columns += content.derived_columns_of(visit.consortium, dataset)
    except P2pflError as error:
        values.setdefault("error", error)
    form_id = secrets.token_hex(8)  # With it, a form that is sent twice proposes only one job.
    values = {"staying": None, "drops_fees": False} | values
    return visit.show("form", status, dataset=dataset, columns=columns, once=form_id, **values)


def _kind(visit: Visit) -> str:
    kind: str = visit.request.path_params["kind"]
    if kind not in forms.FORMS:
        raise InvalidConfig(NO_SUCH_PAGE)
    return kind


def _chosen_dataset(visit: Visit) -> str:
    if chosen := visit.get("dataset"):
        return chosen
    file = visit.consortium.file
    first = content.dataset_names(visit.consortium)[0]
    budgeted = other_budgets(file, first)  # No form opens on a name that would evade its file's budget.
    return budgeted[0].name if budgeted and file.home.dataset(first).limits.epsilon is None else first


def _with_consent_boxes(visit: Visit, fields: tuple[Field, ...]) -> list[Field]:
    """Return the fields, with a box in `forms.EXPOSED` for every present or former member.

    Whom a study exposes depends on whom it invites, which is not known before the form is sent.
    """
    versions = visit.consortium.file.ledger.versions.values()
    names = tuple(sorted({name for version in versions for name in version.charter.names()}))
    return [replace(field, names=names) if field == forms.EXPOSED else field for field in fields]
