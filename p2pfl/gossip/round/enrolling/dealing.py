"""Checks the deals that other members send this peer, and proves it if one is wrong.

Under masks, each member that joins a *session*, one try at a round's sum, sends a *deal*: shares of its secrets,
encrypted for each other member. With these, its masks can be taken off if it drops out. A member that has accepted all
deals signs `Ready`, with their digest, so that members begin only if all have the same deals. `stages/enroll.py` does
that, and calls this file. A *suspect* is a member that has broken the protocol in this round.
"""

import hashlib

from p2pfl.core.errors import RemoteError
from p2pfl.core.statements import Advert, Deal, Statement
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.statement_store import content_as


def take_deals(context: Context, enrolled: Enrolled, secrets: Secrets) -> bytes | None:
    """Check the deals that have arrived, and return the digest of all deals; None if one is missing or wrong."""
    deals = context.statements.signed(Deal, enrolled.id)
    for dealer in enrolled.members:
        if dealer not in deals or dealer in secrets.accepted or dealer in context.suspects:
            continue
        try:
            secrets.accept(dealer, content_as(Deal, deals[dealer]))
        except RemoteError as error:
            context.suspect(error)
            if context.terms.guards.proves_lies:  # Older charters have no complaints.
                _complain(context, enrolled, secrets, deals[dealer])
                return None
    if not secrets.accepted >= set(enrolled.members):
        return None
    return hashlib.sha256(b"".join(deals[dealer].digest() for dealer in enrolled.members)).digest()


def _complain(context: Context, enrolled: Enrolled, secrets: Secrets, deal: Statement) -> None:
    """Prove that a member's deal is wrong, by publishing the keys of this peer with which anybody can open it.

    That is safe, because this peer never gets ready for this session, and so never masks anything with these keys.
    """
    adverts = context.statements.signed(Advert, enrolled.attempt)
    complaint = context.sign(secrets.complain(deal.digest()))
    their_adverts = adverts[deal.signer], adverts[context.terms.me]
    context.accuse((context.enrollment_of(enrolled), *their_adverts, deal, complaint))
