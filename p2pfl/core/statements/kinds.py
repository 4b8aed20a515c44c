"""The lists of all kinds of statement that members sign while their group sums vectors.

Members tell each other which statements they have by one bit mask for each kind, in the order of `KINDS` or
`ALL_KINDS`. So the order of these lists is part of the protocol.
"""

from p2pfl.core.statements.checking import (
    Challenge,
    FalseSum,
    Headers,
    Mismatch,
    Opening,
    Products,
    Projection,
    Recount,
    SecondChallenge,
    SecondProducts,
    SecondRecount,
)
from p2pfl.core.statements.enrolling import Advert, Enrollment, Ready
from p2pfl.core.statements.masking import Complaint, Deal, ReturnedShares, Reveal, SecondReturnedShares, SecondReveal
from p2pfl.core.statements.summing import Acknowledged, Adopted, Commitments, Proposal, Result, SecondVote, Vote

Content = (
    Advert
    | Enrollment
    | Ready
    | Commitments
    | Acknowledged
    | Proposal
    | Vote
    | Result
    | Deal
    | Reveal
    | ReturnedShares
    | Challenge
    | Products
    | Adopted
    | Complaint
    | Headers
    | Opening
    | Recount
    | Projection
    | Mismatch
    | FalseSum
)
"""What a statement says. The kinds that begin with `Second` are subclasses of these."""

KINDS: tuple[type[Content], ...] = (
    Advert, Enrollment, Ready, Commitments, Acknowledged, Proposal, Vote, Result,
    Deal, Reveal, ReturnedShares,
    Challenge, Products, SecondChallenge, SecondProducts, Adopted,
    FalseSum, Headers, Opening, SecondVote, SecondReveal, SecondReturnedShares,
    Recount, SecondRecount,
)  # fmt: skip
"""The kinds that members sign in every round."""
ALL_KINDS: tuple[type[Content], ...] = (*KINDS, Projection, Mismatch)
"""The kinds of rounds in which members also prove the length of their updates."""

KIND_BY_NUMBER: dict[int, type[Content]] = {kind.kind: kind for kind in (*ALL_KINDS, Complaint)}
"""Every kind. `Complaint` is sent only inside a proof, and so has no bit mask."""
