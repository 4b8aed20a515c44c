"""The local steps of a real peer: plain, with an algorithm, with DP-SGD, or with early stopping.

Read `trainer.py` first, then `make_trainer.py`.

* A *trainer* turns the last average into the next vector to average, and knows nothing of other peers.
* A vector is *mixed* if it is an average with this peer's last vector in it.
* A *note* is a message for this member's operator only.
* In early stopping, a member whose own examples contradict a stop has an *objection*, and sends a *veto*.
"""
