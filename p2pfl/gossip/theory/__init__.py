"""Analysis of topologies: their graphs, how fast they mix, and what their sums leak. Read `leakage.py` first.

Peers are numbered from 0. The *readers* of a `Sum` are the peers that learn it; None if it is published to all. Each
sum is a linear equation in the updates, a *row* of weights. Colluders *isolate* an update if they can compute it
exactly.
"""
