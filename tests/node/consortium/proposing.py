"""Proposes a job, and keeps what the proposer is told."""


def propose(banks, **values):
    """Return the job, its terms, and what the proposer was told."""
    told = []
    job = banks["bank-a"].propose(tell=told.append, **values)
    return job, job.terms().charter, "\n".join(told)
