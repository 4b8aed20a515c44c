"""Drafts a job on a ring."""

from p2pfl.node.charter.new_charter import draft_charter


def ring_draft(folder, *, forwarding=True, **averaging):
    terms = {"forwarding": forwarding, "averaging": {"topology": "ring", **averaging}}
    return draft_charter(folder, "x", "quadratics", terms)
