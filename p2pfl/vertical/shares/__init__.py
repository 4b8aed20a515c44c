"""Computing on secret shares between the label holder and one partner. Nobody outside the project has audited it.

docs/design/vertical-shares.md specifies it. All operations are circuits of the engine in `p2pfl/mpc/shares/`, whose
`gates.py` says what shares, gates and circuits are. Read the files in this order:

* `party`: the two members, and what each has beside its shares.
* `session`: runs circuits inside a vertical script.
* `openings`: the only way in which a shared value becomes known.
* `words`: products of shared words with bits, and moves between rings.
* `choice` and `curves`: a table for each row; by it the sigmoid and the log loss.
* `comparisons`: signs; by them maxima (`tournament`), and rounded functions of quotients (`quotients`).
* `sums`: a member's clear matrix times shared vectors, such as sums over the people of each bin.
* `duplicates`: between a value for each person and a value for each of the label holder's rows.
* `information`: the information values of a partner's columns, which are made of these operations.
"""
