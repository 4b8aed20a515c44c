"""The secrets of secure aggregation: sharing them, masking, and unmasking. Read `session_secrets.py` first.

seed         a member's first secret. It gives the self mask, which only this member adds
mask key     its second secret, a private Diffie-Hellman key
pair key     what two members' mask keys agree on. One adds its mask, and the other subtracts it
wrap key     another Diffie-Hellman key. It encrypts shares, which so stay secret if the mask key is revealed
header key   a one-way function of a pair key, which unmasks headers but no vector
deal         a dealer's encrypted Shamir shares of both secrets, for each member
silent       a survivor that reveals nothing, or something false. The others then return (publish) shares
leftover     the masks that do not cancel in a sum: self masks, and those shared with dropped members
words        values as fixed-point integers modulo 2^bits, the `Ring`
"""
