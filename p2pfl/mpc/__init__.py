"""Secure multi-party computation (MPC) for the two add-ons, `studies` and `vertical`. Training does not use it.

* `study.py`: the interface between a statistic and the secure aggregation of its sums. Begin here.
* `small_cells.py`: a private threshold test on counts, for disclosure control.
* `shares/`: circuits on secret shares, and oblivious transfer.
* `runtime/`: runs one party's side of a protocol over the network.

Nothing here does I/O, reads a clock or draws entropy: the caller passes those in.
"""
