"""The fields of the web form in which a member approves a job, apart from its choice of a dataset.

They set the job's *options* (`Kind.options` in `node/jobs/kind.py`), such as id columns and consents. In a *vertical*
job, members have different columns about the same people, and the *label holder* has the target. A *study* computes
statistics from sums over all members' rows, with noise if it has an `epsilon`.
"""

from dataclasses import replace
from typing import Any

from p2pfl.node.consortium.client import Consortium
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import with_own_part
from p2pfl.node.jobs.kind import Job
from p2pfl.studies.job.history import exposed_members
from p2pfl.web import forms
from p2pfl.web.fields import Field, Filled


def earlier_options(job: Job[Any]) -> Filled:
    """Return what this member gave when it approved the job, as a filled form; empty if it has not approved."""
    filled = {}
    for key, value in JobFolder(job.folder).options.items():
        values = value if isinstance(value, list) else [value]
        filled[f"options.{key}"] = [str(each) for each in values]
    return filled


def vertical_fields(job: Job[Any], *, is_holder: bool) -> tuple[Field, ...]:
    terms = job.charter.vertical
    # An id may consist of several columns, in the same order at all members. So each is chosen in a list of its own.
    hint = "" if terms.id_parts == 1 else forms.ORDER_OF_IDS
    fields = [replace(forms.IDS, kind="ordered", count=terms.id_parts, hint=hint)]
    if terms.has_target:
        fields.append(forms.OWN_COLUMNS)
    consents = ["transfers"] if terms.has_transfer_tags else []
    if terms.action == "train":
        consents += ["trees", "more-steps"] if terms.has_trees else ["more-steps"]
    if terms.partner_reasons:
        consents.append("reasons")
    if consents and not is_holder:
        fields.append(replace(forms.VERTICAL_CONSENT, choices={each: forms.CONSENTS[each] for each in consents}))
    return tuple(fields)


def consents_of_study(consortium: Consortium, job: Job[Any], dataset: str) -> list[Field]:
    """Return the check boxes by which this member consents that a study exposes the sums of single members.

    A total over A, B and C, less an earlier study's total over A and B, *exposes* the sum of C. This member is asked
    about itself, and about exposed members who are not in the job. Those who are in the job consent for themselves.
    """
    me = consortium.name
    own_job = with_own_part(consortium.file, job, dataset, {})
    exposed = exposed_members(own_job, job.charter.study.colluders)
    needed = {name for name in exposed if name == me or name not in job.charter.names()}
    # This member can always consent for itself, since it may be exposed after all: the job may start with fewer
    # members, and others may know of further studies.
    consented_earlier = earlier_options(job).get(forms.EXPOSED.key, ())
    optional = {me, *consented_earlier} - needed
    fields = [
        replace(forms.EXPOSED, names=tuple(sorted(needed)), hint=forms.CONSENT_IS_NEEDED, is_rare=False),
        replace(forms.EXPOSED, names=tuple(sorted(optional))),  # folded away under "More settings"
    ]
    return [field for field in fields if field.names]
