"""The kinds of mistakes that stop a script. docs/reference/training.md has a row for each."""

from difflib import get_close_matches

from p2pfl.core.errors import InvalidConfig

OF_PRIVACY = {"inputs-without-noise", "schedule-follows-metric"}
"""They void the job's epsilon, so nothing allows them."""
WITHOUT_ROWS = OF_PRIVACY | {
    "accountant-lost",
    "gradient-shrunk",
    "gradients-missed",
    "one-rank-joined",
    "parameters-outside-model",
    "schedule-length",
}
"""No row can cause or prevent these. Only they stop a script that has joined a job with DP.

That holds for `schedule-length` only under DP-SGD, which `MistakeWatch` knows. `gradient-shrunk` follows from
gradients that have the member's whole noise, so epsilon covers it.
"""
ALLOWABLE = (WITHOUT_ROWS - OF_PRIVACY) | {
    "buffer-replaced",
    "few-averages",
    "frozen-again",
    "gradients-not-cleared",
    "incomplete-keep",
    "input-far",
    "input-order",
    "input-spoiled",
    "input-unlisted",
    "labels-differ",
    "left-early",
    "local-inputs",
    "local-ranges",
    "long-update",
    "model-unchanged",
    "no-loop",
    "optimizer-in-train-mode",
    "optimizer-takes-back",
    "other-copy",
    "other-module",
    "other-names",
    "other-order",
    "place-lost",
    "rare-category",
    "saves-local",
    "saves-worse",
    "shifted-pairs",
    "stale-copy",
    "stale-reference",
    "trained-outside-model",
    "trains-alone",
    "unchecked-result",
    "untrained-result",
    "weight-cut-off",
    "weights-overwritten",
    "worse-result",
    "zero-learning-rate",
}


def verify_allowable(kind: str) -> None:
    """Raise `InvalidConfig` unless users may allow this kind."""
    if kind in OF_PRIVACY:
        raise InvalidConfig(f"{kind} cannot be allowed, because it voids the job's epsilon; correct the script")
    if kind not in ALLOWABLE:
        close = get_close_matches(str(kind), ALLOWABLE, 1)
        advice = f"did you mean {close[0]}?" if close else "copy the kind from the end of the error"
        raise InvalidConfig(f"{kind!r} is no kind of mistake that stops a script; {advice}")
