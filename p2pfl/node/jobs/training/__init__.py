"""A training: its terms, its job, and the run of a peer. `p2pfl peer` runs the same code as a job does.

Read `job.py` first, and then `run.py`.

* To *judge* a model is to measure its validation loss. The held-out data *rejects* a model that is clearly worse than
  the best so far.
* A *carried* model comes from the job or charter version that this training continues.
* A member *names* an average by a `Start`: its number of rounds and its hash. A *proof* has the signatures of the group
  that computed it.
* *Constants* are tensors that training never changes. *Personal* tensors are never averaged, and may differ in shape
  between members.
* *Extra values* follow the model's in the averaged vector, such as a tracked gradient. A trainer's `fixed` is their
  number.
* The *hello* is a script's first message, which describes its model and data.
"""
