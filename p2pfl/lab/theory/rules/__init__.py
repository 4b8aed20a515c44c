"""Aggregation rules that limit the influence of attackers. `p2pfl.lab.theory.robust` lists them by name."""
