"""The checks that a sum passes before anybody adopts it. Read `check.py` first; `../sum_check.py` has the method.

checksum     a chunk's inner product with a random vector, which follows from all survivors' challenges
challenge    a survivor's signed nonce, with the digests of the results that it checks
run          one pass of the check. A second one is for results that replace refuted ones
refuted      a result that is rejected for good; the other holder sums the chunk again
in doubt     a result that checksums did not settle. Members then recount: they add up the uploads themselves
lost         a chunk that is given up without a result
rival        a signed result that differs from the stored one of its chunk
witness      the other holder, or a star's leaf, that computes the signer's checksum in its place;
             in a recount, a member that has signed that a result is false (`FalseSum`)
"""
