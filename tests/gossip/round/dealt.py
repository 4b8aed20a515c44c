"""A masked session up to its deals, without a network: the start of tests that give one guard something to refuse."""

from dataclasses import replace

import numpy as np

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.statements import Advert, Enrollment, Headers, Ready, Vote, decode_statement, encode_body
from p2pfl.crypto.masking.sum_header import HEADER_BYTES, WEIGHT_ONE, Metrics
from p2pfl.crypto.suite import suite
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import RttEstimator
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.gates import Certificate, ReadyCertificate
from p2pfl.gossip.round.masking.deals import about_attempt
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.secure_sum import MaskTerms, masked_chunk
from tests.pump import FastKeyring

ROUND, MEMBERS, OUTSIDER = Round(0), (0, 1, 2, 3), 5
NO_METRICS = Metrics()
OTHER = b"o" * 32
"""The id of another session, or the digest of something else."""
TERMS = RoundConfig(
    bytes(32), tuple(map(PeerId, "abcdef")), 0, ROUND, MEMBERS, 1, 3, 8, 1.0, leader_seed=bytes(32), checks_all=True
)


def signed(signer, content):
    body = encode_body(content)
    return decode_statement(signer, body, FastKeyring(signer).sign(body))


def changed(statement, **fields):
    """Return a statement that its signer has signed with other values."""
    return signed(statement.signer, replace(statement.content, **fields))


class Dealt:
    """Four members that have accepted each other's deals. `context` and `holdings` are those of member 0."""

    def __init__(self, **terms):
        self.terms = replace(TERMS, **terms)
        self.masks = MaskTerms(suite("aes"), 32, 8.0, np.random.default_rng(1).bytes)
        about = about_attempt(TERMS.charter, ROUND, 0)
        self.secrets = [Secrets(self.masks, TERMS.roster, who, ROUND, about) for who in MEMBERS]
        keys = {who: self.secrets[who].advert() for who in MEMBERS}
        self.adverts = [signed(who, Advert(ROUND, 0, 0.0, keys[who])) for who in MEMBERS]
        self.enrollment = signed(0, Enrollment(ROUND, 0, MEMBERS, tuple(each.digest() for each in self.adverts)))
        self.enrolled = Enrolled.of(self.terms, self.masks, self.enrollment.content)
        self.id = self.enrolled.id
        self.deals = [signed(who, self.secrets[who].begin(self.id, MEMBERS, keys)) for who in MEMBERS]
        for who in MEMBERS:
            for dealer in set(MEMBERS) - {who}:
                self.secrets[who].accept(dealer, self.deals[dealer].content)
        self.began = ReadyCertificate(self.enrolled, dict.fromkeys(MEMBERS, Ready(ROUND, self.id)))
        self.context = Context(self.terms, FastKeyring(0), RttEstimator(0.25, 1.0), 0.0, self.masks, None)
        self.holdings = ChunkStore(self.context, self.enrolled, is_member=True)

    def hold(self, *statements):
        for statement in statements:
            assert self.context.statements.add(statement)

    def certificate(self, survivors=MEMBERS):
        return Certificate(self.enrolled, survivors, dict.fromkeys(MEMBERS, Vote(ROUND, self.id, survivors)))

    def certify(self, survivors):
        for secrets in self.secrets:
            secrets.certify(self.certificate(survivors))

    def masked(self, who, metrics=NO_METRICS):
        return self.secrets[who].mask(np.zeros(TERMS.parameters, np.float32), WEIGHT_ONE, metrics, len(MEMBERS))

    def headers(self, who, metrics=NO_METRICS):
        masked = self.masked(who, metrics)
        headers = tuple(masked_chunk(masked, chunk).tobytes()[:HEADER_BYTES] for chunk in MEMBERS)
        return signed(who, Headers(ROUND, self.id, headers))
