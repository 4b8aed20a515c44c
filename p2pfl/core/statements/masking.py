"""The statements about *masks*, which hide each member's vector in a sum, as in secure aggregation.

A member adds one mask for each other member, drawn from their *pair key*, and these cancel in the sum. It also adds a
*self mask*, drawn from a seed. Pair keys come from the members' *mask keys* by Diffie-Hellman.

1. Before it sends its vector, each member *deals* secret shares of its seed and its private mask key to the others
   (`Deal`). They are encrypted by means of a second key pair, its *wrap key*. Who gets a wrong share makes a
   `Complaint`.
2. The members vote on the *survivors*, those whose vectors are in the sum.
3. The masks that do not cancel are removed (`Reveal`), also those of members that fell silent (`ReturnedShares`).

If survivors turn out to have lied, the members vote again, and repeat step 3 with the kinds that begin with `Second`.
The member that makes a statement is its *signer*, and `kind` is the statement's number in the encoding. `session` is
the id of the sum.
"""

from dataclasses import dataclass
from typing import ClassVar

from p2pfl.core.ids import Round


@dataclass(frozen=True, slots=True)
class Deal:
    """Shares of the signer's secrets, so that the others can finish without the signer.

    All lists are in the members' order.

    Attributes:
        of_seed: commitments to the members' shares of the seed of the signer's self mask.
        of_key: commitments to the members' shares of the signer's private mask key.
        pairs: commitments to the signer's pair key with each member; empty for the signer.
        sealed: each member's two shares, encrypted for that member; empty for the signer.
    """

    kind: ClassVar[int] = 9
    round: Round
    session: bytes
    of_seed: tuple[bytes, ...]
    of_key: tuple[bytes, ...]
    pairs: tuple[bytes, ...]
    sealed: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Complaint:
    """A member dealt something wrong to the signer, which therefore never joins this session.

    The signer's private keys of this attempt show it: with them everybody can open what it was dealt. No vector was or
    will be masked with them.

    Attributes:
        deal: the digest of the wrong deal, because the dealer may have signed several.
        mask_key: the signer's private mask key.
        wrap_key: the signer's private wrap key.
    """

    kind: ClassVar[int] = 17
    round: Round
    session: bytes
    deal: bytes
    mask_key: bytes
    wrap_key: bytes


@dataclass(frozen=True, slots=True)
class Reveal:
    """After the survivors are certified: the secrets that remove the signer's masks from their sum.

    Attributes:
        seed: the seed of the signer's self mask; empty if the signer is not in the sum.
        pairs: the signer's pair keys with the members that are not in the sum, in the members' order; empty if the
            signer is not in the sum.
    """

    kind: ClassVar[int] = 10
    round: Round
    session: bytes
    seed: bytes
    pairs: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class ReturnedShares:
    """The signer's shares of the secrets of silent members.

    Attributes:
        owners: whose secrets these are, ascending: survivors that sent no `Reveal`, and members outside the sum.
        shares: for each of them the share of its seed if it is a survivor, else of its private mask key.
    """

    kind: ClassVar[int] = 11
    round: Round
    session: bytes
    owners: tuple[int, ...]
    shares: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class SecondReveal(Reveal):
    """The secrets that remove the signer's masks from the sum of the second survivors."""

    kind: ClassVar[int] = 21


@dataclass(frozen=True, slots=True)
class SecondReturnedShares(ReturnedShares):
    """The signer's shares of the secrets of members that are silent after the second vote."""

    kind: ClassVar[int] = 22
