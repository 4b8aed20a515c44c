"""Who has spoiled a sum: proofs of misbehavior, and suspension where there is none. Read `conviction.py` first.

proof        a list of statements that convicts a member; anybody may send and check one
framing      combining an honest member's statements so that they look like a lie
suspended    left out of some sums, without an accusation. The member still gets the averages
"""
