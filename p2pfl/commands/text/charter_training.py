"""What `p2pfl charter show` prints of a charter's own training: its settings, and what they mean.

Members average in *groups*; or on a fixed graph, where masked sums are made in *stars*: a member with its neighbors.
"""

from collections.abc import Iterator, Sequence

from p2pfl.commands.common import UNMASKED
from p2pfl.commands.text.privacy import describe_noise
from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import Round
from p2pfl.core.table_terms import ColumnTerms, TableTerms, TargetTerms
from p2pfl.core.terms import LOW_PROTECTION, PROTECTION, WEIGHT_CLASSES, AveragingTerms
from p2pfl.core.text import counted, size_text
from p2pfl.crypto.masking.projections import PROJECTIONS
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.contribution import class_weights
from p2pfl.gossip.group.feasibility import revealed_cosine
from p2pfl.gossip.group.group_median import enough, tolerated
from p2pfl.gossip.group.grouping import cohort_size, combines_groups, group_count, group_sizes, is_one_sum
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.longest_update import SLACK
from p2pfl.gossip.round.rules import MIN_MASKED, max_colluders, threshold, tolerates
from p2pfl.learning.training_terms import algorithm_of, verify_traits
from p2pfl.node.charter.training_deadline import pace_advice
from p2pfl.node.jobs.training.star_price import graph_warnings, star_price, sums_of
from p2pfl.node.jobs.training.summary import what_script_losses_show
from p2pfl.node.jobs.training.summary_shared import monitor_facts, shared_facts
from p2pfl.node.jobs.training.verdict import is_unbounded, missing_bound

_BYTES_PER_VALUE = 4


def describe_training(charter: Charter) -> Iterator[str]:
    training, averaging, deadlines = charter.training, charter.averaging, charter.deadlines
    yield f"task      {charter.task.source} ({charter.task.sha256[:16]}…)"
    if charter.task.table is not None:
        yield from _describe_table(charter.task.table)
    model = charter.model
    yield f"model     {model.parameters} parameters, initial values in {model.file} ({model.sha256[:16]}…)"
    rate = f" at a learning rate of {training.learning_rate:g}" if training.learning_rate is not None else ""
    clip = f"; updates clipped to norm {training.clip_norm:g}" if training.clip_norm else "; updates not clipped"
    yield (
        f"training  {training.rounds} rounds of {training.algorithm}: {training.local_steps} local steps of "
        f"{training.batch_size} examples each{rate}{clip}"
    )
    if training.most_steps > training.local_steps:
        yield f"          members with many examples make up to {training.most_steps} local steps"
    if training.loss_patience is not None:
        yield f"          training ends after {training.patience} rounds without a lower held-out loss of all members"
    if shown := what_script_losses_show(charter):
        yield f"          all learn {'; '.join(shown)}"
    yield from (f"          {fact.text}" for fact in monitor_facts(charter))
    if charter.shared is not None:
        yield f"shared    {'; '.join(fact.text for fact in shared_facts(charter))}"
    yield from _describe_algorithm(charter)
    yield from _describe_masks(averaging)
    level = LOW_PROTECTION if averaging.has_low_protection else f"protection: {PROTECTION} of {PROTECTION}"
    yield f"attacks   {level}; averages are checked against {counted(averaging.colluders, 'colluder')}"
    yield from describe_noise(charter)
    yield from (f"weights   {line}" for line in describe_weights(charter))
    yield f"topology  {averaging.topology}{_topology_facts(charter)}"
    yield from _describe_parts(averaging)
    if averaging.masks == "on":
        yield from (f"sums      {line}" for line in describe_sums(charter))
    yield from (f"defense   {line}" for line in describe_defense(charter))
    yield from _describe_end(charter)
    waits = f"{deadlines.start:g} s for all to start, {deadlines.round:g} s for a round"
    if deadlines.training is not None:
        waits = (
            f"{charter.start_timeout:g} s for all to start, {deadlines.training:g} s for a member to train, "
            f"{deadlines.round:g} s for messages"
        )
    if deadlines.reconnect is not None:
        waits += f", {deadlines.reconnect:g} s to reconnect"
    yield (
        f"timeouts  {waits}; a heartbeat every "
        f"{deadlines.heartbeat:g} s, and a member counts as gone after {deadlines.silence:g} s without one"
    )
    if advice := pace_advice(charter):
        yield f"          {advice}"


def _describe_masks(averaging: AveragingTerms) -> Iterator[str]:
    if averaging.masks == "on":
        yield (
            f"masks     on: secure aggregation reveals only sums; no value of an update may be above {averaging.clip:g}"
        )
        if (limit := averaging.max_change) is not None:
            most = f", up to {limit:g}" if averaging.bits == 16 else ""
            yield f"          changes of a model that all members have are sent in {averaging.bits} bits a value{most}"
            yield "          WARNING: that can lose small updates; set averaging.bits = 32 and averaging.halved = true"
        if averaging.halved:
            yield "          large matrices may be summed in 16 bits; all learn whose update does not suit the ranges"
        checked = "are checked before members use them" if averaging.audit == "full" else "are NOT CHECKED"
        yield f"audit     {averaging.audit}: sums {checked}"
    else:
        yield f"masks     off: {UNMASKED}"


def _describe_parts(averaging: AveragingTerms) -> Iterator[str]:
    if count := averaging.random_parts or averaging.parts:
        kind = "random parts" if averaging.random_parts else "parts"
        yield f"parts     each round averages one of {count} {kind} of the model, and the last one all"


def _describe_end(charter: Charter) -> Iterator[str]:
    averaging = charter.averaging
    if not averaging.is_graph:
        yield "end       all members average once more, and then have the same model"
    elif charter.join_round is not None:
        yield f"end       from round {charter.join_round + 1} on, all members are one group, and have the same model"
    elif charter.has_last_sum:
        yield "end       the last round is one secure sum of all members"
    else:
        yield (
            f"end       members average without training until the consensus distance is at most "
            f"{averaging.tolerance:g}, for at most {averaging.settle_rounds} rounds"
        )


def _describe_algorithm(charter: Charter) -> Iterator[str]:
    """Yield lines about an algorithm other than d-psgd: its options, and what peers send."""
    for name, sha256 in charter.training.files.items():
        yield f"          {name} ({sha256[:16]}…) runs with your rights, and sees your unmasked model; read it first"
        if charter.training.options:
            yield f"          its options: {charter.training.options}"
    try:
        if charter.training.traits.starts_ahead and not charter.training.options:
            verify_traits(charter.training, charter.averaging)
            return  # The default of scripts has nothing to add, and its class would load torch.
        algorithm = algorithm_of(charter.training, charter.averaging)
    except InvalidConfig as error:
        yield f"          {error}"
        return
    if algorithm is None:
        return
    options = ", ".join(f"{name} {_option_text(value)}" for name, value in algorithm.options().items())
    yield f"          {algorithm.name}: {options}" if options else f"          {algorithm.name}"
    if algorithm.vectors > 1:
        yield f"          each round averages {algorithm.vectors} vectors of the model's size"
    if algorithm.plain:
        yield "          the task's optimizer must be plain SGD, because the algorithm uses its learning rate"


def _option_text(value: object) -> str:
    if isinstance(value, float):
        return f"{value:g}"
    return ", ".join(value) if isinstance(value, tuple) else str(value)


def _reading_text(terms: ColumnTerms | TargetTerms) -> str:
    """Return the end of a column's line: how its cells are written, and which codes mean a missing value."""
    notations = {"date": "; dates, as years", "fraction": "; 12% is 0.12", "percent": "; 12% is 12"}
    codes = f"; missing if {', '.join(terms.missing_codes)}" if terms.missing_codes else ""
    return notations.get(terms.notation or "", "") + codes


def _describe_table(table: TableTerms) -> Iterator[str]:
    target = table.target
    what = f"a number from {target.low} to {target.high}"
    if target.classes is not None:
        what = ", ".join(f"{place} {value!r}" for place, value in enumerate(target.classes))
    yield f"target    {target.column}: {what}{_reading_text(target)}"
    for name in sorted(table.columns):
        column = table.columns[name]
        if column.kind == "number":
            holds = f"{column.low} to {column.high}"
        else:
            holds = ", ".join(map(repr, column.values or ())) + (", or other" if column.other else "")
        yield f"column    {name}: {holds}{_reading_text(column)}{'; may be empty' if column.missing == 'zero' else ''}"
    agreed = "the charter" if table.scaling == "charter" else "the first round, which averages the members' statistics"
    layers = ", ".join(map(str, table.hidden))
    shape = f"hidden layers of {layers}" if layers else "a linear model"
    yield f"scaling   from {agreed}; {shape}"


def _topology_facts(charter: Charter) -> str:
    """Return what follows the topology's name in its line; empty without enough members."""
    members = len(charter.members)
    if members < 2:
        return ""
    if not charter.averaging.is_graph:
        return _group_facts(charter)
    # Only here, because they load networkx.
    from p2pfl.gossip.overlay.topology import diameter, overlay_of
    from p2pfl.gossip.theory.consensus import metropolis_hastings, spectral_gap

    try:
        graph = overlay_of(charter)
    except InvalidConfig as error:
        return f": {error}"
    degrees = sorted(degree for _, degree in graph.degree)
    low, high = degrees[0], degrees[-1]
    neighbors = f"{low} to {high} neighbors" if low != high else f"{counted(low, 'neighbor')} each"
    gap = spectral_gap(metropolis_hastings(graph))
    sent = max(degrees) * _BYTES_PER_VALUE * charter.model.parameters * charter.training.traits.vectors
    return (
        f": {neighbors}, diameter {diameter(graph)}, spectral gap {gap:.3f}, "
        f"each peer sends up to {size_text(sent)} per round"
    )


def _group_facts(charter: Charter) -> str:
    """Return the end of the topology's line: how many groups there are, and how they are drawn."""
    averaging = charter.averaging
    count = len(GroupPlan.for_peer(charter, charter.roster()[0]).groups(Round(0)))
    text = f": {count} groups, newly drawn in each round" if count > 1 else ": one group of all members"
    would_be_several = is_one_sum(charter) and group_count(len(charter.members), averaging) > 1
    if would_be_several:
        return f"{text}, because of training.patience"
    if averaging.regroup == "never":
        text += f", within fixed cohorts of at least {cohort_size(averaging)} members"
    if combines_groups(charter):
        text += "; where all need one average, every member gets those of all groups"
    return text


def describe_sums(charter: Charter) -> Iterator[str]:
    """Yield lines: how many members a masked sum can lose, and against how many colluding members it is private."""
    members = len(charter.members)
    if members < MIN_MASKED:
        return
    if not charter.averaging.is_graph:
        sizes = (members, members) if is_one_sum(charter) else group_sizes(members, charter.averaging)
        yield from _smallest_and_largest("group", sizes)
    elif star_sizes := _star_sizes(charter):
        yield from _smallest_and_largest("star", star_sizes)
        yield "a star skips the round if its center is absent; members that are in no star wait for the next round"
        yield from star_price(charter).values()
        yield from (f"WARNING: {warning}" for warning in graph_warnings(charter))


def _smallest_and_largest(kind: str, sizes: Sequence[int]) -> Iterator[str]:
    for size in sorted({min(sizes), max(sizes)}):
        yield f"{kind} of {size}: {_dropouts_text(size)}; {_colluders_text(size)}"


def _star_sizes(charter: Charter) -> list[int]:
    """Return the sizes of the stars that make sums: those that are large enough for the charter's colluders."""
    from p2pfl.gossip.overlay.topology import overlay_of  # Groups need no networkx.

    try:
        graph = overlay_of(charter)
    except InvalidConfig:
        return []
    whole = [1 + degree for _, degree in graph.degree if tolerates(1 + degree, charter.averaging.colluders)]
    sums = sums_of(charter)
    return whole if sums is None else [*whole, len(sums.smallest)]


def describe_defense(charter: Charter) -> Iterator[str]:
    """Yield lines: what the defense against false updates guarantees, what it reveals, and what it costs."""
    members, averaging = len(charter.members), charter.averaging
    if members < MIN_MASKED:
        return
    if not is_unbounded(charter) and (missing := missing_bound(charter)):  # The verdict names the other case.
        yield missing
    if averaging.defense is None:
        if charter.training.traits.vectors > 1:
            yield "one false update stays in the corrections of this training.algorithm, and can spoil the model"
        elif not charter.training.clip_norm and averaging.bounds != "agreed":
            yield (
                "a malicious member can poison the model within the norm bound; see training.clip_norm and "
                "averaging.defense"
            )
        return
    if averaging.defense == "norm-check":
        norm = charter.training.clip_norm
        cosine = revealed_cosine(charter)
        yield (
            f"norm check: a malicious member moves an average by about {2 * SLACK * norm / members:.3g} at most, and "
            f"an honest member by {norm / members:.3g}; whoever hides a longer update is found within {members} lost "
            "rounds"
        )
        yield (
            f"members see {PROJECTIONS * members} random sums of each update; what is the same in all rounds can "
            f"be estimated from them with a cosine of {cosine:.2f}"
        )
    else:
        yield from _describe_group_median(charter)


def _describe_group_median(charter: Charter) -> Iterator[str]:
    groups = group_count(len(charter.members), charter.averaging)
    received = (groups - 1) * _BYTES_PER_VALUE * charter.model.parameters
    yield (
        f"median over {groups} groups: malicious members in up to {tolerated(groups)} of them cannot lead it away from "
        f"the others' averages; it needs {enough(groups)} groups"
    )
    yield (
        "each group announces to all members, in each round: its average, who is in it, and their total weight, mean "
        "loss and mean number of steps"
    )
    yield f"each peer receives {size_text(received)} more per round, and a round takes as long as its slowest group"


def describe_weights(charter: Charter) -> Iterator[str]:
    """Yield a line: how members weigh if not equally, and what others learn from it."""
    averaging = charter.averaging
    has_equal_weights = averaging.samples_max is None
    if has_equal_weights:
        return
    classes = ", ".join(f"{weight / WEIGHT_ONE:.2g}" for weight in class_weights(averaging))
    if classes:
        yield f"by number of examples, rounded to {classes}; after some rounds members know each other's weight"
    else:
        yield (
            f"by number of examples: 1 for {averaging.samples_max}, less for fewer, but at least "
            f"{averaging.alpha_min:g}; after some rounds members know EACH OTHER'S NUMBER OF EXAMPLES; "
            f"averaging.weight_classes = {WEIGHT_CLASSES} hides it"
        )


def _dropouts_text(size: int) -> str:
    spare = size - threshold(size)
    return f"{counted(spare, 'member') if spare else 'no member'} may drop out"


def _colluders_text(size: int) -> str:
    colluders = max_colluders(size)
    return f"private against {counted(colluders, 'colluding member')}" if colluders else "not private against colluders"
