"""A member's ledger exchange, fed by hand."""

from p2pfl.core.ids import Round
from p2pfl.core.ledger import read_entry
from p2pfl.core.machine import BulkOffered, BulkReceived, Disconnect, LinkUp, Persist, Persisted, RefuseBulk
from p2pfl.core.wire import JobMessage
from p2pfl.gossip.consortium.exchange import Exchange
from tests.gossip.consortium.banks import SIGNERS, ledger_under

PEERS = {name: signer.identity.peer_id for name, signer in SIGNERS.items()}


def machine_of(name="a", *versions):
    ledger = ledger_under(*versions)
    machine = Exchange(ledger, name, lambda: 0.0)
    for other in ledger.versions[ledger.present].charter.names():
        if other != name:
            machine.handle(LinkUp(PEERS[other]), 0.0)
    return machine, ledger


def send(machine, ledger, topic, payload, sender="b", version=None, body=b""):
    named = bytes.fromhex(version or ledger.present)
    message = JobMessage(bytes.fromhex(ledger.present), Round(0), int(topic), named + body, len(payload))
    answer = machine.handle(BulkOffered(PEERS[sender], message), 0.0)
    if any(isinstance(each, RefuseBulk | Disconnect) for each in answer):
        return answer
    effects = machine.handle(BulkReceived(PEERS[sender], message, bytearray(payload)), 0.0)
    for effect in [each for each in effects if isinstance(each, Persist)]:
        assert all(ledger.place(read_entry(line).id) is None for line in effect.record.lines), (
            "not before the disk has it"
        )
        effects += machine.handle(Persisted(effect.key), 0.0)
    return effects
