"""Data valuation: what each member of a training on a table gives, gains and pays. Read `terms.py` first.

A member's *value* is how far a model trained on its rows alone beats guessing, on the held-out rows of all. The *basis*
has the pooled sums from which values follow. Each member pays a *fee* into a pool, which pays a *price* for each round
in which its update was summed. The rest is divided in proportion to value times rounds.
"""
