"""What lying peers do, by what they falsify. `p2pfl.simulation.liars` has their names.

| file | a lie about |
|---|---|
| `liar.py` | nothing yet: what all lies know and use |
| `messages.py` | any message: repeated, changed, held back or sent in another member's name |
| `enrolling.py` | who takes part, and the keys and shares for the masks |
| `agreeing.py` | whose updates are in the sum |
| `summing.py` | uploads, sums and their check |
| `updating.py` | what the peer has learned |
| `salts.py` | the random values from which groups are drawn, before the first round |

Most lies change what an honest machine sends. Where its own next steps have to follow from the lie, a stage of the
round that deviates takes the honest one's place.

An advert is the statement with which a member offers to take part, and a deal has the shares of its secrets. Each chunk
of the vectors is summed by one member, its aggregator. The next member is that chunk's deputy, who checks or replaces
the sum. Masked payloads are arrays of uint8, and those in the clear of float32.
"""
