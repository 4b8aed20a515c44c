"""How many 64-bit *words* a person has in a partner's table for scoring.

To predict with a vertical model, the member with the target (the *label holder*) needs something of each other member
(a *partner*) about the person: a score in a linear model, or the *answers* to the splits of trees. The partner puts
these into a table (`inference/scoring.py`), in which the label holder looks people up. If the trees' leaves stay secret
shares, the answers are packed into encrypted *entries* (`inference/shared_scoring.py`). Both sides compute the table's
width here.
"""

import math

WORD_BITS = 64
"""The size of a word in a table for scoring. A word holds one score, or 64 answers."""


def words_for(answers: int | None, *, has_reasons: bool = False) -> int:
    """Return how many words a person has in a partner's table for scoring.

    `answers` is the number of the partner's answers for trees, and None for a linear model, where it gives a score.

    One extra word comes first and is all zeros. Looking up a person whom the partner lacks gives random words, so this
    word tells the label holder whether the partner has the person.
    """
    if answers is not None:
        return 1 + math.ceil(answers / WORD_BITS)
    return 3 if has_reasons else 2  # The code of the reasons follows the score.


def words_for_entries(entries: int) -> int:
    """Return how many words a person has in a partner's table for scoring, under shared leaves.

    After the word of zeros come the person's position in the encrypted vectors and the entries, half a word each.
    """
    return 1 + math.ceil((1 + entries) / 2)
