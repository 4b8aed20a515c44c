"""`p2pfl demo` and `p2pfl verify-wire`: real peers on this machine.

`demo` has three modes. By default it runs one training. With `--liar`, it runs trainings in which one peer breaks the
protocol, to show how the others notice that. `--vertical`, `--study` and `--page` each run a fixed example of jobs.
"""

import time
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any

import typer

from p2pfl.commands.common import (
    MASKS_HELP,
    SUITES_HELP,
    TOPOLOGIES_HELP,
    Changes,
    ReadingConfig,
    page,
    refuse_options,
    say,
    show,
)
from p2pfl.commands.reading import ReadAnswers, answers_of
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted

demo_app = typer.Typer()
EACH = "each"
"""The value that `cli.py` inserts if `--liar` is given without one. It means: show each lie in turn."""


@demo_app.command(
    epilog=f"Next: p2pfl run train.py federates your own script; see {page('quickstart.md')}.",
    context_settings={"allow_extra_args": True},  # to tell those who give a script where it belongs
)
def demo(
    context: typer.Context,
    peers: Annotated[int, typer.Option(help="Number of peers; each is a process.")] = 8,
    topology: Annotated[str, typer.Option(help=f"Who averages with whom: {TOPOLOGIES_HELP}.")] = "groups",
    group_size: Annotated[int, typer.Option(help="Intended number of members in a group.")] = 4,
    rounds: Annotated[int, typer.Option(help="Number of rounds of local training and averaging.")] = 60,
    task: Annotated[
        str,
        typer.Option(
            help="digits, breast-cancer, tabular (synthetic loans, or --data), cifar10, mnist, or file.py:ClassName."
        ),
    ] = "digits",
    data: Annotated[
        Path | None, typer.Option(help="A file or folder that the task reads; each peer takes a partition of it.")
    ] = None,
    target: Annotated[
        str, typer.Option(help="For --task tabular and a table of your own in --data: the column to predict.")
    ] = "",
    config: ReadingConfig = None,
    read: ReadAnswers = None,
    patience: Annotated[
        int | None,
        typer.Option(
            min=0,
            help="End training after so many rounds without a lower held-out loss. 0: never. Default: 30 for your own "
            "table, otherwise 0.",
        ),
    ] = None,
    alpha: Annotated[
        float, typer.Option(help="The Dirichlet skew of the peers' partitions; smaller is more non-IID.")
    ] = 0.5,
    seed: Annotated[int, typer.Option(help="Seed of the partitions, initial model and groups.")] = 0,
    suite: Annotated[str, typer.Option(help=SUITES_HELP)] = "aes",
    masks: Annotated[bool, typer.Option("--masks/--no-masks", help=MASKS_HELP)] = True,
    bits: Annotated[
        int,
        typer.Option(
            help="Bits of a value in secure aggregation: 32, or 16, which saves traffic if all peers are in one group."
        ),
    ] = 32,
    parts: Annotated[
        int, typer.Option(min=1, help="Average one of so many random parts of the model a round, to save traffic.")
    ] = 1,
    noise: Annotated[
        float,
        typer.Option(
            help="Member-level DP: the standard deviation of the noise, as a multiple of the largest norm of an update."
        ),
    ] = 0.0,
    epsilon: Annotated[
        str,
        typer.Option(
            metavar="NUMBER|none",
            help="The privacy budget of the whole run: record-level DP with --task tabular, otherwise member-level DP.",
        ),
    ] = "none",
    example_noise: Annotated[
        float,
        typer.Option(help="Record-level DP (DP-SGD): the noise, as a multiple of the largest gradient norm."),
    ] = 0.0,
    changes: Changes = None,
    chaos: Annotated[
        bool, typer.Option("--chaos", help="Kill, freeze and disconnect peers during the run, and let them return.")
    ] = False,
    liar: Annotated[
        str,
        typer.Option(
            metavar="[LIE]", help="Make one peer Byzantine, with this attack or each in turn; show what others detect."
        ),
    ] = "",
    run: Annotated[Path | None, typer.Option(help="The run's folder. Default: a new one in runs/.")] = None,
    vertical: Annotated[
        bool,
        typer.Option(
            "--vertical", help="Show vertical FL: a bank and a shop with different columns about the same people."
        ),
    ] = False,
    study: Annotated[
        bool, typer.Option("--study", help="Show federated analytics: a description, a regression and trees.")
    ] = False,
    with_page: Annotated[
        bool, typer.Option("--page", help="Keep four banks up, and decide for one of them in the web UI.")
    ] = False,
) -> None:
    """Run federated learning with real local peers, and compare it with local-only and centralized training."""
    _refuse_arguments(context.args, task)
    from p2pfl.trial.launcher import preload
    from p2pfl.trial.signals import interrupted_by_signals

    if read and not target:
        raise InvalidConfig("--read: is for a table of your own; add --task tabular --data FILE --target COLUMN")
    if topology != "groups":
        refuse_options(context, ["group_size"], "applies to --topology groups only")
    path = run or Path("runs") / time.strftime("demo-%Y%m%d-%H%M%S")
    may_number = run is None  # whether a number may be added to the folder's name, if that is taken
    with interrupted_by_signals():
        if vertical or study or with_page:
            chosen = {"vertical": vertical, "study": study, "page": with_page}
            kind = next(name for name, is_chosen in chosen.items() if is_chosen)
            _refuse_training_options(context, kind)
            _run_jobs(kind, path, may_number, suite, seed)
            return
        if config is not None and not target:
            say("warning: --config has no effect without --task tabular --data FILE --target COLUMN")
        alpha_source = context.get_parameter_source("alpha")
        # Peers load torch and libp2p while the charter is made here.
        preload()
        run_training = _run_liars if liar else _run
        run_training(
            path,
            may_number,
            debug=bool(context.obj),  # whether `p2pfl --debug` was given
            peers=peers,
            topology=topology,
            group_size=group_size,
            rounds=rounds,
            task=task,
            data="" if data is None else str(data),
            target=target,
            reading=answers_of(config, read).model_dump(mode="json", exclude_defaults=True) or None,
            patience=patience,
            alpha=alpha,
            seed=seed,
            suite=suite,
            masks=masks,
            bits=bits,
            parts=parts,
            noise=noise,
            epsilon=_number_for(epsilon),
            example_noise=example_noise,
            chaos=chaos,
            liar=liar,
            changes=tuple(changes or ()),
            is_alpha_given=alpha_source is not None and alpha_source.name != "DEFAULT",
        )


def _refuse_arguments(arguments: list[str], task: str) -> None:
    """Refuse arguments, since the demo has only options, and a Python file without the name of a class."""
    for word in (*arguments, task):
        if word.endswith(".py"):
            raise InvalidConfig(
                f"{word}: the demo runs no script; use `p2pfl run {quoted(word)}`, or for a p2pfl.Task in that file "
                f"--task {quoted(word)}:ClassName"
            )
    if arguments:
        raise InvalidConfig(f"{arguments[0]}: the demo takes only options; name a task with --task, a file with --data")


def _number_for(epsilon: str) -> float:
    """Return the value of `--epsilon`; 0 for none."""
    try:
        return 0.0 if epsilon.lower() == "none" else float(epsilon)
    except ValueError:
        raise InvalidConfig(f"--epsilon {epsilon}: is no number; give one such as 3, or none") from None


def _refuse_training_options(context: typer.Context, kind: str) -> None:
    """Refuse all options but the few that apply to `--vertical`, `--study` or `--page`, whose name is `kind`."""
    applicable = (kind, "run", "suite", "seed")
    for parameter in context.command.params:
        value = context.params[str(parameter.name)]
        is_given = value not in (parameter.default, (), [])  # A repeatable option that is left out is empty.
        option = parameter.opts[0]
        if is_given and option.lstrip("-") not in applicable:
            raise InvalidConfig(f"{option} does not apply to --{kind}; leave it out")


def _run_jobs(kind: str, path: Path, may_number: bool, suite: str, seed: int) -> None:
    """Run the demo of `--vertical`, `--study` or `--page`. `kind` is the option's name, and that of its module."""
    from p2pfl.node.disk.new_folder import first_free

    if seed < 0:
        raise InvalidConfig("--seed must not be negative")
    if not may_number and path.exists() and any(path.iterdir()):
        raise InvalidConfig(f"{path}: is not empty; name a new folder")
    path.parent.mkdir(parents=True, exist_ok=True)
    import_module(f"p2pfl.demo.{kind}").run_demo(first_free(path) if may_number else path, suite, seed, say)


def _run(path: Path, may_number: bool, *, debug: bool, **settings: Any) -> None:
    """Run the ordinary demo, one training. `settings` are the fields of `DemoSettings`."""
    from rich.console import Console

    from p2pfl.commands.text.live import LiveView
    from p2pfl.core.errors import RoundFailed
    from p2pfl.demo.run import prepare_demo, run_demo
    from p2pfl.demo.settings import DemoSettings, with_changes
    from p2pfl.report.write import report
    from p2pfl.trial.launcher import describe

    chosen = with_changes(DemoSettings(**settings))
    federation = prepare_demo(path, chosen, may_number)
    for note in federation.notes:
        say(f"- {note}")
    path = federation.path
    console = Console(highlight=False)
    names = [home.config.name for home in federation.homes]
    with LiveView(names, chosen.rounds, console, str(path), masked=chosen.masks) as view:
        failures = run_demo(federation, view, debug=debug, chaos=chosen.chaos)
    console.print(report(path))
    killed = {name: failure for name, failure in failures.items() if failure.killed}
    if killed:
        say(f"{describe(killed, chosen.peers)}; the other peers continued")
    say(f"plots, traces and models are in {path}")
    run = quoted(path)
    say(f"to use the model: p2pfl evaluate {run}, or p2pfl export {run} model.safetensors")
    say(f"next, with your own training script: p2pfl run train.py; see {page('quickstart.md')}")
    failed = {name: failure for name, failure in failures.items() if not failure.killed}
    if failed:
        raise RoundFailed(describe(failed, chosen.peers))


def _run_liars(path: Path, may_number: bool, *, debug: bool, liar: str, **settings: Any) -> None:
    """Run one federation in which nobody lies, and one for each lie; print what came of each as soon as it is known."""
    from p2pfl.demo.liar import DEMO_LIES, HONEST, run_liar, verify_lie
    from p2pfl.demo.liar_text import finding_lines
    from p2pfl.demo.settings import DemoSettings
    from p2pfl.node.disk.new_folder import first_free

    if settings["chaos"]:
        raise InvalidConfig("--liar with --chaos: a fault would hide what an attack does; leave out one of them")
    if liar != EACH:
        verify_lie(liar)
    path.parent.mkdir(parents=True, exist_ok=True)
    path = first_free(path) if may_number else path
    lies = DEMO_LIES if liar == EACH else (liar,)
    for lie in (HONEST, *lies):
        outcome = run_liar(path / lie.replace(" ", "-"), DemoSettings(liar=lie, **settings), debug, say)
        for line in finding_lines(lie, outcome):
            say(line)
    say(f"traces and models are in {path}")


@demo_app.command("verify-wire", epilog="Next: open the pcap file in Wireshark, or p2pfl suites.")
def verify_wire_command(
    suite: Annotated[str, typer.Option(help=SUITES_HELP)] = "aes",
    rounds: Annotated[int, typer.Option(help="Number of training rounds of the two peers.")] = 5,
    pcap: Annotated[
        Path | None, typer.Option(help="Write the recorded traffic to this file, which Wireshark opens.")
    ] = None,
    run: Annotated[Path | None, typer.Option(help="The folder of both runs. Default: a new one in runs/.")] = None,
) -> None:
    """Record the traffic between two peers, and check that it does not contain their models or settings.

    As a control, the same peers run without encryption; there the search must find everything. The exit code is 1 if
    the encrypted traffic contains anything, or the control does not.
    """
    from p2pfl.demo.wire.verify import verify_wire

    path = run or Path("runs") / time.strftime("wire-%Y%m%d-%H%M%S")
    outcome = verify_wire(path, pcap, rounds=rounds, terms={"security": {"suite": suite}})
    show(outcome)
    if not outcome.passed:
        raise typer.Exit(1)
