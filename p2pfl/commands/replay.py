"""`p2pfl replay`: a trace of the simulated network in words.

The trace has one of three sources: a file; a run with a *mix* of random faults (`--seed`); or one case of the *fault
matrix*, in which a chosen member dies or lies at a chosen point (`--seed` with `--matrix`).
"""

from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from p2pfl.commands.common import refuse_options, say
from p2pfl.core.errors import InvalidConfig, RoundFailed

replay_app = typer.Typer()


@replay_app.command(epilog="Next: p2pfl replay ... --peer m3 --round 1, to see one peer's part in one round.")
def replay(
    context: typer.Context,
    trace: Annotated[
        Path | None,
        typer.Argument(
            help="A trace from `p2pfl replay --save`, a peer's run/trace.jsonl, or a case that `make soak` saved."
        ),
    ] = None,
    seed: Annotated[int | None, typer.Option(help="Simulate a network with this seed, and explain its trace.")] = None,
    mix: Annotated[
        str, typer.Option(help="With --seed: faults to simulate: none, standard, hostile, unequal, pauses or idle.")
    ] = "standard",
    peers: Annotated[int, typer.Option(help="With --seed: the number of peers.")] = 8,
    topology: Annotated[str, typer.Option(help="With --seed: groups, or the name of a fixed graph.")] = "groups",
    group: Annotated[int, typer.Option(help="With --seed: the intended number of members in a group.")] = 4,
    masks: Annotated[bool, typer.Option(help="With --seed: whether to use secure aggregation.")] = True,
    bits: Annotated[int, typer.Option(help="With secure aggregation: the bits of a value, 32 or 16.")] = 32,
    halved: Annotated[
        bool, typer.Option("--halved", help="With --seed: the 16 bits of new jobs, and a learning rate that jumps.")
    ] = False,
    weighted: Annotated[
        bool, typer.Option("--weighted", help="With --seed: weight members by their number of examples.")
    ] = False,
    matrix: Annotated[
        int, typer.Option(help="With --seed: run the case of the fault matrix with this many members.")
    ] = 0,
    kill: Annotated[
        str,
        typer.Option(help="With --matrix: where a member dies: place/effects/1 if its last record is on disk, else 0."),
    ] = "",
    lie: Annotated[str, typer.Option(help="With --matrix: the name of a malicious member's attack.")] = "",
    role: Annotated[
        str,
        typer.Option(
            help="With --lie: which member is malicious, while another dies: enroller, proposer, last, deputy, charge."
        ),
    ] = "",
    peer: Annotated[str | None, typer.Option(help="Show only what this peer receives and does: m0, m1, ...")] = None,
    round_: Annotated[int | None, typer.Option("--round", help="Show only lines about this round.")] = None,
    all_: Annotated[bool, typer.Option("--all", help="Also show timers, computations and heartbeats.")] = False,
    save: Annotated[
        Path | None, typer.Option(help="Write the trace to this file, and print only how the run ended.")
    ] = None,
    protection: Annotated[  # noqa: ARG001 - typer refuses any other level
        int | None, typer.Option(min=4, max=4, help="With --seed: averaging.protection, whose only level is 4.")
    ] = None,
    waits: Annotated[bool, typer.Option("--waits", help="With --seed: the same as --release 0.5.0.")] = False,
    noise: Annotated[float, typer.Option(min=0, help="With --seed: privacy.noise, for updates of norm 1.")] = 0.0,
    last_sum: Annotated[bool, typer.Option("--last-sum", help="With --seed: --waits and averaging.last_sum.")] = False,
    reconnect: Annotated[
        bool, typer.Option("--reconnect", help="With --seed: --waits and deadlines.reconnect.")
    ] = False,
    release: Annotated[
        str | None,
        typer.Option(help="With --seed: the release whose terms the job has, such as 0.5.0; by default the newest."),
    ] = None,
) -> None:
    """Explain a trace of the simulated network line by line: when, which peer, its input and its reaction.

    The seed determines the whole run, so the same options always print the same. The exit code is 1 if the run
    violated an invariant.
    """
    from p2pfl.simulation.generations import NEWEST, OLDEST
    from p2pfl.simulation.halved import HALVED
    from p2pfl.simulation.in_words import tell
    from p2pfl.simulation.matrix import plan_of, run_matrix
    from p2pfl.simulation.replay import load, run_mix

    if (trace is None) == (seed is None):
        raise InvalidConfig("give either a trace's file or --seed; see p2pfl replay --help")
    mix_options = (
        "mix",
        "peers",
        "topology",
        "group",
        "masks",
        "bits",
        "halved",
        "weighted",
        "waits",
        "noise",
        "reconnect",
        "last_sum",
    )
    if trace is not None:
        refuse_options(
            context, (*mix_options, "matrix", "protection", "release"), "applies to --seed, not to a trace's file"
        )
    if matrix:
        refuse_options(context, mix_options, "does not apply to --matrix")
    else:
        refuse_options(context, ("kill", "lie", "role"), "applies to --matrix only")
    if save is not None:
        refuse_options(context, ("peer", "round_", "all_"), "does not apply to --save, which writes the whole trace")
    release = release or (OLDEST if waits or reconnect or last_sum else NEWEST)
    if trace is not None:
        lines, violation = load(trace)
    elif matrix:
        lines, violation = run_matrix(replace(plan_of(seed or 0, matrix, kill, lie, role), release=release))
    else:
        network = {"peers": peers, "topology": topology, "group": group, "masked": masks, "waits": waits}
        network |= {"noise": noise, "clip_norm": 1.0 if noise else 0.0, "reconnect": reconnect, "last_sum": last_sum}
        network |= HALVED if halved else {}
        lines, violation = run_mix(seed or 0, mix, **network, bits=bits, weighted=weighted, release=release)
    if save is not None:
        save.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
        say(f"{save}: {len(lines)} lines")
    else:
        for line in tell(lines, peer, round_, everything=all_):
            say(line)
    if violation:
        raise RoundFailed(f"the run violated an invariant: {violation}")
