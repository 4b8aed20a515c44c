"""A user's training script as a member: `p2pfl.join`. Read `joined.py` first.

The peer is a process of its own. Its local steps consist in a *request* to the script, which sends an *answer*; see
`p2pfl.node.jobs.training.script.task`. This package does reach into the script's process, as with hooks and searches of
the heap. docs/reference/training.md lists all of that; keep the list whole, and add no further search.

* A tensor has a *name* in the charter's initial model, and a *key* in the script's model. *Tied* keys share one tensor.
* The *kept state* is the state of the optimizers and other objects in `join(keep=...)`. The peer stores it for a
  restart, and never averages it.
"""
