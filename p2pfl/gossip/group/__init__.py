"""A training job at one peer: round after round in groups or stars. Read `machine.py` first, then `rounds.py`.

* A peer's model is its base plus its *update*: what local steps have added, and no sum has taken in yet.
* A *part* is the slice of the model that one round averages (rand-k sparsification).
* A *cohort* is a set of members that are always in the same group (`averaging.regroup` is never).
* To *collect* is to fetch all groups' averages, for their median or mean. A *large* federation (`plan.combines`) has
  too many members for one sum, and collects whenever all need the same average.
* The *final average* (also *common* or *last*) is the global model with which all members leave. In a large federation
  one drawn group, the *committee*, computes it for all.
* A member is *excluded* for good if signatures prove a lie (a `Conviction`), and *suspended* for a few sums on
  suspicion.
* A member's *budget* is its rate limit, which `Members.may_send` charges.
* Waits are counted in *stages* of `GroupState.step_timeout` seconds, the usual time allowed for an answer.
"""
