"""Proposes studies as jobs, with and without running peers."""

from dataclasses import replace
from types import SimpleNamespace

import pandas as pd

RUNTIME = SimpleNamespace(progress=lambda *_: None)


def started(living, study, files, **more):
    dataset = files[0].parent.name
    return living.approve(living["bank-a"].propose(study, dataset=dataset, **more), dataset=dataset)


def proposed(banks, study, **more):
    """Return the job as the proposer's check sees it, and what that check found."""
    found = []
    job = banks["bank-a"].propose(study, confirm=lambda *both: found.extend(both), **more)
    return replace(found[0], id=job.id, folder=job.terms().folder), found[1]


def edit(job, change):
    change(pd.read_csv(job.dataset.data["path"])).to_csv(job.dataset.data["path"], index=False)
