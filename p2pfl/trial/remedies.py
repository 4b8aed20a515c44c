"""Names the likeliest remedies if a trial's federated model is clearly behind a baseline."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import fmean

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.gain import Gain, gain_of
from p2pfl.core.metric_kinds import modes_of
from p2pfl.core.metrics import less_is_better, may_have_classes
from p2pfl.core.settings import merged, settings_from, validate
from p2pfl.core.terms import TrainingTerms
from p2pfl.core.text import counted, figure_text, printable
from p2pfl.gossip.group.grouping import group_count, is_one_sum
from p2pfl.node.charter.noise_terms import ROUNDS_WITH_NOISE, script_steps
from p2pfl.node.jobs.training.traffic import traffic_text
from p2pfl.script.comparison import Comparison
from p2pfl.trial.copies import Record
from p2pfl.trial.settings import FEWEST_STEPS
from p2pfl.trial.short_rounds import short_rounds

CLEAR_GAP = 0.03
"""As a share of the baseline's value, or of its gain if that is more: about three points of accuracy. A guess."""
SMALL_GAP = 0.01
"""From here on a site is told of its own statistics, if they are better. They cost it nothing. A guess."""
LARGE_GAP = 0.1
"""A site that is so far behind in a rate gets advice on any number of examples. A guess."""
_LOCAL_INPUTS = "local-inputs"
UNEQUAL_SIZES = 3
"""The largest number of examples over the smallest. A guess."""
STILL_RISING = 0.1
"""The gain in the last quarter of the rounds, as a share of the gap. A guess."""
SWING = 0.1
"""A curve swings if it falls twice by so much between two evaluations, on the scale of `CLEAR_GAP`. A guess."""
SHORT_ROUND = 15
"""After fewer steps, over a fifth of an optimizer's momentum of 0.9 is still that of the last round."""
SAFE_STEPS = 20
"""From so many steps in a round, an outer momentum is advised."""
NEARLY_ALL = 0.9
"""The share of embeddings in the trained parameters. A guess."""
OTHER_LABELS = (
    "First check that the labels mean the same at all sites. If each numbers its own classes or mask values, number "
    "them by p2pfl.union."
)
OTHER_UNITS = "First check that targets and inputs have the same unit and scale at all sites."


@dataclass(frozen=True)
class Advice:
    """Lines of text, and the parameters of `p2pfl run` that follow them, if there are any."""

    text: str
    options: Mapping[str, object] = field(default_factory=dict)
    dropped: Sequence[str] = ()
    """The keys of the user's `--set` that the command must lose."""


def advice_for(
    charter: Charter, rows: Comparison, sites: Mapping[str, Comparison], peers: Sequence[Record], *, is_comparable: bool
) -> list[Advice]:
    """Return what to try next. Only rows that are comparable show a gap."""
    if charter.budget is not None:  # The baselines lack the noise of member-level DP, which explains a gap.
        return []
    change = without_outer_momentum(charter.training)
    may_resonate = change and any(peer.has_momentum and peer.round_steps < SHORT_ROUND for peer in peers)
    if may_resonate and (_unsteadiness(rows) or _lagging_metric(rows, "centralized")):
        return [Advice("These rounds are too short for an outer momentum. Leave it out:", {"changes": [change]})]
    if is_comparable and sites:
        return _on_sites(charter, rows, sites, peers)
    if not is_comparable or not _lagging_metric(rows, "centralized"):
        return []
    return [*_on_gap(charter, rows, peers), *_fedavg(charter, rows, peers)]


def without_outer_momentum(training: TrainingTerms) -> str:
    """Return the setting that turns the job's outer momentum off; empty if it has none."""
    option = training.traits.momentum_option
    is_on = option and (training.options or {}).get(option, training.traits.has_global_momentum)
    return f"training.options.{option}=0" if is_on else ""


def site_gains(charter: Charter, sites: Mapping[str, Comparison]) -> dict[str, Gain]:
    """Return what each site gains over training alone, if its metrics allow a verdict."""
    return {site: gain for site, rows in sites.items() if (gain := rows.gain(charter.training, len(sites)))}


def _on_gap(charter: Charter, rows: Comparison, peers: Sequence[Record]) -> list[Advice]:
    """Return the gap, at most two remedies, and a hint on layers; nothing if the gap is small, or none applies."""
    metric = _lagging_metric(rows, "centralized")
    remedies = list(_weighting(charter, [peer.examples or 0 for peer in peers]))
    remedies += _under_dp(charter, rows, peers) if charter.is_private_script else _shorter_rounds(charter, peers)
    if not charter.is_private_script:
        if min(peer.round_steps for peer in peers) >= SAFE_STEPS and not _unsteadiness(rows):
            remedies += _momentum(charter)
        remedies += _longer(charter, rows, "centralized", metric, peers)
    remedies = [*_own_statistics(rows, metric, peers), *remedies[:2], *_other_norm(peers)]
    if not metric or not remedies:
        return []
    return [Advice(f"The federated {printable(metric)} is clearly behind the centralized one."), *remedies]


def _own_statistics(rows: Comparison, metric: str, peers: Sequence[Record]) -> Iterator[Advice]:
    if any(peer.uses_own_statistics or metric not in peer.own_metrics for peer in peers):
        return
    own = fmean(peer.own_metrics[metric] for peer in peers)
    plain = rows.last("federated", metric)
    if _gain(metric, plain, own) > CLEAR_GAP * _scale(metric, rows.series("federated", metric), own):
        yield Advice(
            f"With each peer's own statistics of batch norm, it is {figure_text(own)} instead of {figure_text(plain)}. "
            "To deploy these, give p2pfl.join or the callback own_statistics=True."
        )


def _on_sites(
    charter: Charter, rows: Comparison, sites: Mapping[str, Comparison], peers: Sequence[Record]
) -> list[Advice]:
    """Return remedies for the sites that do better alone, by the likely cause: inputs, labels, batch norm, weights."""
    records = dict(zip(sites, peers, strict=True))
    gains = site_gains(charter, sites)
    behind = sorted((site for site in gains if _is_behind(gains[site])), key=lambda site: gains[site].size)
    if behind and any(mistake.kind == _LOCAL_INPUTS for peer in peers for mistake in peer.mistakes):
        cause = "The likeliest cause is that each site prepares its inputs by itself. First follow the warning on that."
        return [Advice(f"{_names_behind(behind)} {cause}")]
    advice = []
    if helped := helped_by_own_statistics(charter, sites, peers):
        lines = [
            f"  {site} has {printable(gain.metric)} {figure_text(gain.after)} instead of "
            f"{figure_text(sites[site].last('federated', gain.metric))}, against {figure_text(gain.before)} alone"
            for site, gain in helped.items()
        ]
        step = "To deploy that model, give p2pfl.join or the callback own_statistics=True at each of these sites."
        advice.append(Advice("\n".join(["With its own statistics of batch norm:", *lines, step])))
        behind = [site for site in behind if site not in helped or _is_behind(helped[site])]
    if not behind:
        return advice
    sizes = [peer.examples or 0 for peer in peers]
    remedies: list[Advice] = []
    if any(len(sizes) * (records[site].examples or 0) > sum(sizes) for site in behind):  # Weights favor large sites.
        remedies += _weighting(charter, sizes)
    if charter.is_private_script:
        remedies += _under_dp(charter, rows, peers)
    else:
        remedies += _shorter_rounds(charter, peers)
        remedies += _longer(charter, sites[behind[0]], "local-only", gains[behind[0]].metric, peers)
    remedies = [*_other_norm(peers), *remedies[:2], *_fedavg(charter, rows, peers)] or [
        Advice("The trial finds no cause. Check that the sites' labels mean the same, or try personal layers.")
    ]
    has_collapsed = gains[behind[0]].size < -LARGE_GAP
    first_step = OTHER_LABELS if may_have_classes(gains[behind[0]].metric) else OTHER_UNITS
    finding = f"{_names_behind(behind)}\n{first_step}" if has_collapsed else _names_behind(behind)
    return [*advice, Advice(finding), *remedies]


def helped_by_own_statistics(
    charter: Charter, sites: Mapping[str, Comparison], peers: Sequence[Record]
) -> dict[str, Gain]:
    """Return the sites that should keep their own statistics, each with its gain over training alone if it does."""
    helped = {}
    for (site, rows), peer in zip(sites.items(), peers, strict=True):
        if peer.uses_own_statistics or not peer.own_metrics or (plain := rows.gain(charter.training)) is None:
            continue
        modes = {plain.metric: plain.mode}
        initial = rows.curves["local-only"].get(0)
        better = gain_of(rows.final("federated"), peer.own_metrics, modes, initial=initial)
        own = gain_of(rows.final("local-only"), peer.own_metrics, modes, initial=initial, comparisons=len(sites))
        # The weights and the examples are the same, so a site that is behind needs no further evidence.
        if better and own and (better.outcome == "gains" or (better.size > SMALL_GAP and plain.size < -SMALL_GAP)):
            helped[site] = own
    return helped


def _is_behind(gain: Gain) -> bool:
    """Return whether a remedy is worth a try, which takes less evidence than a verdict."""
    return gain.size < -CLEAR_GAP and (gain.errors < -1 or (gain.full is not None and gain.size < -LARGE_GAP))


def _names_behind(sites: Sequence[str]) -> str:
    return f"In this trial, the federated model is behind training alone at {', '.join(sites)}."


def _other_norm(peers: Sequence[Record]) -> Iterator[Advice]:
    if peers[0].averages_batch_norm and peers[0].is_pretrained:
        yield Advice(
            "Batch norm suits non-IID data badly. Keep the pretrained statistics: after each model.train(), call "
            "eval() on the batch norm layers."
        )
    elif peers[0].averages_batch_norm:
        yield Advice(
            "Batch norm suits non-IID data badly. With several rounds in an epoch, try GroupNorm in its place."
        )


def _longer(
    charter: Charter, rows: Comparison, baseline: str, metric: str, peers: Sequence[Record]
) -> Iterator[Advice]:
    rounds = charter.training.rounds
    planned = [peer.total_steps or 0 for peer in peers if peer.has_own_length]
    if charter.averaging.is_graph:  # More rounds help also if they only divide the same steps.
        has_steps = all(steps >= 2 * rounds for steps in planned)
        yield _more_training("A graph learns more slowly than one group.", rounds, can_double=has_steps)
    elif _still_improves(rounds, rows, baseline, metric):
        yield _more_training("The model was still improving.", rounds, can_double=not planned)


def _gain(metric: str, before: float, after: float) -> float:
    return before - after if less_is_better(metric) else after - before


def _main_metric(rows: Comparison, row: str) -> str:
    """Return the metric to judge by, if any. A loss counts only if there is no score such as accuracy."""
    return next((name for name in modes_of(rows.metrics) if rows.best(row, name) is not None), "")


def _scale(metric: str, curve: Mapping[int, float], reached: float) -> float:
    return max(abs(reached), _gain(metric, curve.get(0, reached), reached))


def _lagging_metric(rows: Comparison, baseline: str) -> str:
    """Return the main metric if it shows a clear gap."""
    if baseline not in rows.curves:
        return ""
    metric = _main_metric(rows, baseline)
    reached = rows.last(baseline, metric)
    scale = _scale(metric, rows.series(baseline, metric), reached)
    return metric if CLEAR_GAP * scale < _gain(metric, rows.last("federated", metric), reached) < math.inf else ""


def _unsteadiness(rows: Comparison) -> str:
    """Say so if the federated curve swings, or ends clearly behind its best value."""
    metric = _main_metric(rows, "federated")
    if (best := rows.best("federated", metric)) is None:
        return ""
    curve = rows.series("federated", metric)
    scale = _scale(metric, curve, best)
    if sum(_gain(metric, after, before) > SWING * scale for before, after in pairwise(curve.values())) > 1:
        return f"The federated {printable(metric)} swings between rounds."
    if _gain(metric, rows.last("federated", metric), best) > CLEAR_GAP * scale:
        return f"The federated {printable(metric)} was clearly better in an earlier round."
    return ""


def _fedavg(charter: Charter, rows: Comparison, peers: Sequence[Record]) -> Iterator[Advice]:
    training = charter.training
    traits = training.traits
    sign = _unsteadiness(rows) if traits.extrapolates or without_outer_momentum(training) else ""
    if traits.extrapolates and peers[0].embedding_share >= NEARLY_ALL:
        sign = f"This model is nearly all embeddings, for which {traits.name} can be worse."
    if sign:
        change = "training.options.inner=local-sgd" if traits.shares_a_part else "training.algorithm=fedavg"
        dropped = [f"training.options.{name}" for name in training.options or () if name != "personal"]
        if not traits.shares_a_part:
            dropped.append("training.options")
        yield Advice(f"{sign} Compare with FedAvg:", {"changes": [change]}, dropped)


def _changed(charter: Charter, changes: Sequence[str]) -> Charter | None:
    """Return the charter with these settings; None if it refuses them."""
    try:
        return validate(Charter, merged(charter.model_dump(), settings_from(changes)), "the charter")
    except InvalidConfig:
        return None


def _shorter_rounds(charter: Charter, peers: Sequence[Record]) -> Iterator[Advice]:
    training = charter.training
    short = short_rounds(peers, training.rounds, SAFE_STEPS if without_outer_momentum(training) else FEWEST_STEPS)
    if short is None or training.window:
        return
    # These settings count rounds, and are to stay at the same epochs. A monitor's patience counts evaluations.
    counts = {
        "shared.every": charter.shared.every if charter.shared and charter.shared_metrics else None,
        "training.patience": training.loss_patience,
    }
    changes = [f"{key}={count * short.rounds // training.rounds}" for key, count in counts.items() if count]
    if (advised := _changed(charter, [f"training.rounds={short.rounds}", *changes])) is None:
        return
    lines = (
        f"Try {counted(short.in_epoch, 'round')} in each epoch, but an average over fewer rows reveals more of them.",
        f"In {short.rounds} rounds, {traffic_text(advised)}.",
        *short.edits,
        "Then run:" if short.edits else "The script needs no change:",
    )
    yield Advice("\n".join(lines), {"rounds": short.rounds, "changes": changes})


def _under_dp(charter: Charter, rows: Comparison, peers: Sequence[Record]) -> Iterator[Advice]:
    """Yield the remedies for DP-SGD, under which more steps would need more noise."""
    training = charter.training
    if 2 * training.rounds <= ROUNDS_WITH_NOISE and training.local_steps == script_steps(training.rounds):
        edit = f"Give the script {ROUNDS_WITH_NOISE} total_steps, and run:" if peers[0].has_own_length else "Try:"
        text = f"The same steps in more rounds cost traffic, but no privacy. {edit}"
        yield Advice(text, {"rounds": ROUNDS_WITH_NOISE}, ["training.local_steps"])
    if all(peer.trains_with_sgd and not peer.has_momentum for peer in peers) and not _unsteadiness(rows):
        yield from _momentum(charter)
    yield Advice("Each member adds its own noise, so a gap remains. Try half and twice the script's learning rate.")


def _weighting(charter: Charter, sizes: Sequence[int]) -> Iterator[Advice]:
    averaging = charter.averaging
    if averaging.weights == "equal" and averaging.defense is None and 0 < UNEQUAL_SIZES * min(sizes) <= max(sizes):
        yield Advice(
            f"Peers with {min(sizes)} and {max(sizes)} examples count equally. Try weights, but they reveal these "
            "numbers, and a sum then hides a large member's update less well:",
            {"weighted": True},
        )


def _momentum(charter: Charter) -> Iterator[Advice]:
    averaging = charter.averaging
    is_one_group = not averaging.is_graph and (is_one_sum(charter) or group_count(charter.size, averaging) == 1)
    training = charter.training
    if not is_one_group or averaging.defense is not None or training.rounds == 1 or without_outer_momentum(training):
        return
    if training.traits.extrapolates:
        key = "training.options.inner" if training.traits.shares_a_part else "training.algorithm"
        changes = [f"{key}=spectral", "training.options.beta=0.5"]
    elif training.traits.is_fedavg:
        changes = ["training.algorithm=fedavgm"]
    else:
        return
    if _changed(charter, changes):
        yield Advice("Try momentum over rounds, which adds no traffic:", {"changes": changes})


def _still_improves(rounds: int, rows: Comparison, baseline: str, metric: str) -> bool:
    curve = rows.series("federated", metric)
    since = max((each for each in curve if each <= 3 * rounds // 4), default=0)
    if since not in curve or rounds not in curve:
        return False
    gap = _gain(metric, rows.last("federated", metric), rows.last(baseline, metric))
    return _gain(metric, curve[since], curve[rounds]) > STILL_RISING * gap


def _more_training(sign: str, rounds: int, *, can_double: bool) -> Advice:
    if can_double:
        return Advice(f"{sign} Try more rounds:", {"rounds": 2 * rounds})
    return Advice(f"{sign} Raise the script's number of epochs or steps, or its learning rate.")
