"""The arithmetic of secure aggregation (Bonawitz et al., CCS 2017). Read `masks.py` first, then `ring.py`.

word        a value in fixed point: an integer modulo 2^32, 2^16 or 2^8, whose unit is the *step*
chunk       the part of everybody's vector that one member sums: a *header* of four 32-bit words, then the values
mask        a keystream, read as words and added or subtracted
pair mask   one member adds it and another subtracts it, so it cancels in the sum
self mask   one member's own; it is removed once that member is certain to be in the sum
session     one attempt at a sum, with keys of its own
envelope    an encrypted message to one member, which carries Shamir shares for removing masks
base        the last global model; an *update* or *change* is the difference from it
"""
