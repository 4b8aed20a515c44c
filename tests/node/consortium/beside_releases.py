"""Proposes a job beside members on given releases."""

from p2pfl.node.consortium.peer_state import PeerState, write_peer_state


def propose(banks, releases=None, **values):
    """Return the job, its terms, and what the proposer was told."""
    bank = banks["bank-a"]
    bank.file.create()
    write_peer_state(bank.file, PeerState(releases=releases or {}))
    told = []
    job = bank.propose(tell=told.append, **values)
    return job, job.terms().charter, "\n".join(told)
