"""The peers' protocols, as state machines without I/O. Read `group/machine.py` first.

    round/        one secure aggregation in one group
    group/        a training job: round after round in groups
    overlay/      gossip averaging without masks, on a fixed graph
    exact_sum/    secure aggregation without rounding, of all members or none
    consortium/   the replicated ledger of jobs
    theory/       mixing and leakage of topologies

A machine's `handle` takes an input (a message, a timer, finished work), and returns *effects* for the node to carry
out. Words of all these packages:

* The *roster* is the charter's list of members, and a member's *place* (also `who`) is its index there.
* *Colluders* pool what they see, and may be malicious. A peer believes only what more than `colluders` members say.
* A *link* is a connection to a member. Its *claim* is the latest round that it says it is in, and the *front* is the
  latest round that enough members claim.
* A *group* computes one average. Groups are drawn from the *beacon*, the charter's public randomness. On an *overlay*,
  a fixed graph, each group is a *star*: a center, and its neighbors as leaves.
* A *session* is one run of the aggregation protocol in a group. If it succeeds, it *releases* the average of its
  *survivors*. The signed statements that show this are the average's *proof*.
* The *base* is the last average that a peer has adopted: its copy of the global model.
* *Settling* is averaging without training, after the last training round, until all members have one model.
* The *norm bound* limits the L2 distance by which an average moves a model. A *far* average is several bounds away.
* *Statistics* are values of a model that are measured, not trained. *Running statistics* are buffers such as those of
  batch norm. *Table statistics* scale a table's columns; they are summed once, and lie between -1 and 1.
* The *tracker* is gradient tracking's estimate of the mean gradient. `VectorLayout` says where a vector has it.
"""
