"""One round of secure aggregation in one group, without a server. Read `session.py` first.

The scheme is that of Bonawitz et al. (CCS 2017): `Advert` and `Deal` are its AdvertiseKeys and ShareKeys. Members share
the server's work, as in an all-reduce, and check each other. docs/design/protocol.md specifies it.

    place        a member's index in the roster, the charter's list of members; `who` is always one
    statement    a small signed message. Payloads, the large ones, travel apart from their signed hashes
    session      one try at the round's sum, with fixed members and an id. A follower only fetches its average
    base         the last average that a member adopted. A session sums models, or changes from a common base
    chunk        a slice of the vector, after a header with the sender's weight and metrics
    holders      a chunk's aggregator, which sums it, and its deputy, which does if the aggregator fails
    upload       one member's chunk. It is whole once it is here and matches its commitment, a signed hash
    spent        an update that may have left its peer, and so must not enter a second sum
    survivors    the members whose vectors are in the sum; the session's others are dropped
    certificate  equal votes on the survivors, of three quarters of the session's members
    result       the sum of one chunk, signed by a holder, its signer
    released     an average that is complete, and that statements prove to anybody
    star         a group whose center sums the whole vector as one chunk, and relays for the others, its leaves
    here         a member that has just given a sign of life
    stage        a step of the protocol. As a duration, one `Timeouts.step_timeout`

In the code, `terms` is the `RoundConfig`, and `holdings` the session's `ChunkStore`. Each subpackage has further words.
"""
