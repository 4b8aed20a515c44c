"""A script's side of a local trial, which `p2pfl.trial` directs.

A trial runs several *copies* of one script: a centralized one, and for each partition a local-only and a federated one.
"""
