"""What a peer trains: tasks, models as vectors, local steps and their evaluation.

Read `task_contract.py` first, then `trainers/trainer.py`.

* For a `Task`, p2pfl holds the examples and makes the steps. A `LoopTask` does both itself.
* *Constants* are frozen parameters, and buffers that training does not change. They are in no vector.
* *Personal* tensors are trained, but never leave their peer.
* The *plain* loss is the ordinary one. The *fitted* loss is measured after fitting the outputs' bias to a member's
  examples, so that a model is not blamed for label shift.
* Users' code runs inside `blame`, which turns its exceptions into one line. What p2pfl notes about a user's task or
  model is kept in its `Record`.

Importing this package imports nothing else, because loading torch takes seconds and most commands do not train.
"""
