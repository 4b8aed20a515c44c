"""Writes the sentences that tell a person what a vertical job reveals, before that person approves it.

In a *vertical* job, members have different columns about the same people, whom they match by id. The *holder* is the
member that has the target, and the others are its *partners*. The sentences state what the protocols leak; they are not
computed from data. `p2pfl.vertical.job.kind` calls `title` and `lines`.

A job has one *action*: `count` or `match` the common people, `value` the partners' columns, `train` a joint model, or
`transfer` what the target teaches into a model for each partner. The last three read columns, and so `has_target`.
"""

from typing import NamedTuple

from p2pfl.vertical.terms import MAX_OPEN_CUTS, MIN_CLASS_PEOPLE, VerticalTerms


class Lines(NamedTuple):
    """What a job reads, what it sends, what others learn, which noise it adds, and whose code it runs."""

    reads: str
    sends: str
    others_learn: str
    noise: str
    code: str


def title(terms: VerticalTerms) -> str:
    """Return a job's title."""
    return {
        "count": "count the common people",
        "match": "find the common people",
        "value": "information values of the partners' columns",
        "train": f"joint {terms.model} on different columns",
        "transfer": "a model for each partner, by transfer",
    }[terms.action]


def lines(terms: VerticalTerms, members: int) -> Lines:
    """Return the summary of a job with this number of members."""
    return Lines(
        reads=_reads(terms),
        sends=_sends(terms),
        others_learn=_others_learn(terms, members),
        noise="None. The protection holds against members that follow the protocol, and not against cheaters.",
        code="Only p2pfl's own.",
    )


def _reads(terms: VerticalTerms) -> str:
    reads = f"Each member's column of ids; {terms.holder} brings at most {terms.most_ids:,}."
    if terms.id_rules:
        reads += f" Each first rewrites its ids by these rules: {', '.join(terms.id_rules)}."
    if not terms.has_target:
        return reads

    reads += f" The columns that each chooses, and the target {terms.target!r} of {terms.holder}."
    for partner, columns in (terms.partner_columns or {}).items():
        reads += f" {partner} brings at most these columns: {', '.join(map(repr, columns))}."
    if terms.person is not None:
        reads += f" These columns of the id name a person: {', '.join(map(str, terms.person))}."
    if terms.weights is not None:
        reads += f" {terms.holder} weighs its rows by {terms.weights!r}."
    if terms.held_out_from is not None:
        reads += f" {terms.holder} holds out its rows from {terms.held_out_from!r} on."
    return reads


def _sends(terms: VerticalTerms) -> str:
    if terms.has_transfer_tags:  # a way of matching ids, which is unrelated to the action `transfer`
        matching = "Ids hidden by oblivious transfers, and tables of random-looking words."
    else:
        matching = "Ids as blinded curve points, and tables of random-looking words."
    if not terms.has_target:
        return matching

    # Release 0.3 sets `needs_p2pfl_0_3` in each proposal of trees, which it grows on secret shares.
    uses_shares = terms.needs_p2pfl_0_3 or terms.action == "value"
    if uses_shares:
        return f"{matching} Secret shares and encrypted vectors, by a protocol that nobody outside has audited."
    scheme = "ring-LWE (our construction, not audited)" if terms.scheme == "ring-lwe" else "Paillier's scheme"
    return f"{matching} Vectors and their sums, encrypted by {scheme}."


def _others_learn(terms: VerticalTerms, members: int) -> str:
    learn = _learned_by_matching(terms, members)  # Every job begins by matching ids.
    if terms.action == "value":
        learn += _learned_by_valuing(terms)
    elif terms.action == "transfer":
        learn += _learned_by_transfer(terms)
    elif terms.action == "train":
        learn += _learned_by_training(terms, members)
    return " ".join(learn)


def _learned_by_matching(terms: VerticalTerms, members: int) -> list[str]:
    holder = terms.holder
    if terms.action == "count":
        learn = [f"{holder} learns how many ids all have, and partners do not."]
    else:
        learn = ["All learn which ids all have."]
    learn.append(f"{holder} and each partner learn the number and usual length of each other's ids.")
    if terms.has_transfer_tags:
        learn.append(
            f"If {holder} cheats, it can test ANY NUMBER OF GUESSED IDS, and finds those that all partners have; "
            "a job with --tags curve is slower, and prevents that."
        )
    if members <= 2:  # Then the overlap of two members is that of all.
        return learn

    may_score_later = terms.action == "train" and terms.lookups > 0  # `lookups` limits the people scored in a day.
    if may_score_later:
        learn.append(f"{holder} can find its overlap with each partner by scoring its people later.")
    else:
        overlap = f"Nobody learns the overlap of two members, unless partners side with {holder}"
        if terms.action == "count":
            overlap += "; one such partner turns a count into ids"
        learn.append(f"{overlap}.")
    return learn


def _learned_by_valuing(terms: VerticalTerms) -> list[str]:
    return [
        f"{terms.holder} learns the NAME of each column that a partner brings, its number of bins, and its rounded "
        "information value. It is told no cut, count or cell.",
        f"Each class must have {MIN_CLASS_PEOPLE} common people, which only the program of {terms.holder} can check.",
        f"Even so, {terms.holder} can choose labels or weights so that one job shows whether A CHOSEN PERSON has a "
        "rare value. If it knows the other people's values, that job can show THAT PERSON'S BIN IN MANY COLUMNS, also "
        "for common values. And two such jobs that differ by one id or label can show that person.",
        "A partner learns nothing more, and gets no result.",
    ]


def _learned_by_transfer(terms: VerticalTerms) -> list[str]:
    return [
        f"{terms.holder} learns nothing more but how many columns and sums a partner has.",
        f"A partner learns a sum of targets for each input, and so its model. {_label_limits(terms)} "
        "It is told the target's classes, or its mean and deviation.",
    ]


def _learned_by_training(terms: VerticalTerms, members: int) -> list[str]:
    holder = terms.holder
    if terms.has_trees_of_0_2:  # Release 0.2 grew trees without secret shares. Its jobs are still in ledgers.
        learn = [
            f"{holder} learns NEARLY THE WHOLE ORDER OF EACH PARTNER'S COLUMN: assume everybody's bin among 64, and so "
            "missing values and yes/no columns; but no names, values or thresholds.",
            "A partner learns which of its cuts are used (at most 7 a column) and when, and how many trees and nodes "
            "there are; no gradients, and no node's people.",
        ]
    elif terms.has_trees:
        learn = _learned_by_trees(holder, members)
    else:
        learn = [
            f"{holder} learns {terms.steps} rounded scores of each person from each partner. They explain much of the "
            "strongest columns, nearly all of a few columns, and tell rows apart like a fingerprint.",
            f"A partner learns its weights, and a sum of residuals for each input and step. {_label_limits(terms)}",
        ]
        if terms.monotone:
            learn.append("The last score is that of monotone bins, which a partner finds without further sums.")
    if terms.partner_reasons:
        learn.append(
            f"A partner that adds --consent reasons shows {holder} the names of its columns, and with each score "
            "WHICH THREE OF THEM SPEAK MOST AGAINST THE PERSON; of a yes/no column, that is the value."
        )
    if terms.held_out_from is not None:
        learn.append("Models are measured from a date on, so a partner learns who is in training and who is newer.")
    shown_by_scoring = "answers at the used cuts" if terms.has_trees_of_0_2 else "score"
    return [
        *learn,
        f"Later {holder} may score {terms.lookups:,} people a day, common or not. It learns whether each partner knows "
        f"them, and that partner's {shown_by_scoring}. "
        "A partner learns how many are scored, but neither who nor the result.",
    ]


def _learned_by_trees(holder: str, members: int) -> list[str]:
    learn = [
        f"{holder} learns one score of each held-out row from each partner. Scores tell rows apart like a "
        "fingerprint, and many together show which people give the same answers.",
        "Both sides learn each other's numbers of rows and cuts, whose each question of a tree is, their own "
        "questions, and when the held-out loss fell. A partner can guess labels from its questions, most of all rare "
        "ones.",
        f"If all partners add --consent trees, {holder} also learns the leaves, and THEIR ANSWERS FOR EVERYBODY WHO IS "
        f"HELD OUT OR SCORED, at up to {MAX_OPEN_CUTS} cuts of a number and at each category; but no names or "
        "thresholds.",
    ]
    if members > 2:
        learn.append(f"{holder} and a later partner together can learn the earlier partners' score of each person.")
    return learn


def _label_limits(terms: VerticalTerms) -> str:
    """Return a sentence on the limits that keep a partner from computing the holder's labels from its sums."""
    if terms.waive_label_limits:
        return f"{terms.holder} has WAIVED the limits on such sums, so partners may compute its labels."
    return "Their number is limited, but they help to guess labels, and the limit may show how rare a label is."
