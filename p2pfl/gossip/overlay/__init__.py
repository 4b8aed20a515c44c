"""Gossip averaging with neighbors on a fixed graph, without secure aggregation. Read `machine.py` first.

* An *update* here is a neighbor's whole model for one round. It enters the average with a *mixing weight*.
* The *spread* is the largest squared distance between neighbors' models that a peer knows of.
* A member that stays unreachable is *dead*. A *gap* is a connected component of dead members, its *rim* is the living
  members around it, and *bypasses* are the links by which the rim bridges it.
"""
