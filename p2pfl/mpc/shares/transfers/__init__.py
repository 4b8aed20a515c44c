"""Random oblivious transfers between two members, without a dealer. docs/design/transfers.md is the specification.

In one transfer the *offerer* gets two random pads. The *chooser* gets a random flag, and the pad that the flag names.
The offerer does not learn the flag, and the chooser does not learn the other pad. This holds only if both follow the
protocol. Nobody outside the project has audited this code.

| step | file | gives |
|---|---|---|
| | `blocks.py`, `sizes.py` | the relation t = q ⊕ aΔ that steps 3 to 5 keep; the sizes of a batch |
| 1 | `hashing.py` | the hash of trees and pads |
| 2 | `base.py` | 127 transfers on an elliptic curve |
| 3 | `seeds.py` | from these, the seeds of the first batch |
| 4 | `trees.py` | from some of the seeds, many leaves, whose flags are nearly all 0 |
| 5 | `outputs.py` | from the leaves and the other seeds, outputs with random flags |
| 6 | `pads.py` | from each output, the pads |
| | `sides.py`, `protocol.py` | the state of the offerer and of the chooser; their messages |
"""

from p2pfl.mpc.shares.transfers.protocol import Transfers

__all__ = ["Transfers"]
