"""Computing on secret shares. docs/design/shares.md specifies it. Nobody outside the project has audited it.

* `gates`: what a circuit may ask for, and the members' roles. Begin here.
* `binary` and `circuits`: comparisons, logarithms, maxima and products, made of gates.
* `engine`: runs a circuit at one member. The gates' protocols are in `sums` and `products`.
* `sources`: the correlated randomness that products use up, from a dealer or from oblivious transfers.
* `clear`: runs the circuits of all members in one process and without secrets, for rehearsals.
* `bits`, `post`, `streams`: the layout of bits, the messages of one exchange, and keystreams.
"""
