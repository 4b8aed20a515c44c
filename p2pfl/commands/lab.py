"""`p2pfl scenario | simulate | sweep | compare`: the convergence lab."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.common import Changes, ScenarioName, refuse_options, say, show
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.imports import without_collection
from p2pfl.core.text import counted, quoted
from p2pfl.report.progress_bar import progress_bar

if TYPE_CHECKING:
    from p2pfl.lab.results.runs import Run
    from p2pfl.lab.settings.scenario import Scenario

lab_app = typer.Typer()
scenario_app = typer.Typer(help="List and explain the scenarios that p2pfl simulates.", no_args_is_help=True)

RATES = ("training.learning_rate", "training.learning_rate_factor")
_OF_TRIALS = ("runs", "sites", "metric", "output", "x", "mode", "target")
"""The arguments of `compare` that apply to trials."""

RunsFolder = Annotated[Path, typer.Option("--runs", help="The folder in which each run gets a folder.")]
TensorBoard = Annotated[
    bool, typer.Option("--tensorboard", help="Also write TensorBoard event files. Needs the extra `tensorboard`.")
]
Engine = Annotated[
    str | None,
    typer.Option(
        help="dense: thousands of peers as stacked tensors. simnet: tens of peers with the code of real ones."
    ),
]
Device = Annotated[str, typer.Option(help="Where PyTorch computes: cpu or cuda.")]


@scenario_app.command("list", epilog="Next: p2pfl simulate NAME, or p2pfl sweep NAME.")
def scenario_list() -> None:
    """List the scenarios that come with p2pfl."""
    from p2pfl.lab.settings.scenario_files import load, names

    for name in names():
        scenario = load(name)
        say(f"{name} (p2pfl sweep {name})" if scenario.sweep else name)
        say(f"    {scenario.description}")


@scenario_app.command("explain", epilog="Next: p2pfl simulate FILE.")
def scenario_explain(
    scenario: Annotated[
        str | None,
        typer.Argument(metavar="[SCENARIO]", help="Show the values of this scenario (a file or a name), not defaults."),
    ] = None,
    changes: Changes = None,
) -> None:
    """Explain every setting of a scenario with its type, bounds and default; list topologies and algorithms."""
    from p2pfl.lab.settings.explain import explain
    from p2pfl.lab.settings.scenario_files import load

    if changes and scenario is None:
        raise InvalidConfig("--set: changes a scenario, and none is named; name one, or leave it out")
    for line in explain(None if scenario is None else load(scenario, changes or ())):
        say(line)


@lab_app.command(epilog="Next: p2pfl compare RUN RUN, or p2pfl report RUN. After Ctrl-C, the same command goes on.")
def simulate(
    scenario: ScenarioName,
    changes: Changes = None,
    runs: RunsFolder = Path("runs"),
    engine: Engine = None,
    device: Device = "cpu",
    again: Annotated[
        bool, typer.Option("--again", help="Run even if there is a finished run with the same settings.")
    ] = False,
    tensorboard: TensorBoard = False,
) -> None:
    """Simulate the training of a scenario. Bytes and seconds come from a model of the network, not from sockets."""
    from p2pfl.lab.results.comparison import compare as compare_runs
    from p2pfl.lab.results.comparison import draw_run
    from p2pfl.lab.settings.scenario_files import load
    from p2pfl.lab.simulate import simulate as run_scenario
    from p2pfl.node.memory import keep_freed_blocks
    from p2pfl.report.trackers import event_writer

    keep_freed_blocks()
    chosen = load(scenario, _with_engine(changes, engine))
    if chosen.sweep:
        options = " ".join(f"--set {key}=VALUE" for key in chosen.sweep)
        raise InvalidConfig(
            f"{scenario} lists several values of {', '.join(chosen.sweep)}: run p2pfl sweep {scenario}, or choose one "
            f"of each with {options}"
        )
    if tensorboard:
        event_writer()  # a missing extra is reported before a long run, not after it
    _describe(chosen)
    with going_on("simulate"), progress_bar("rounds") as watch:
        run = run_scenario(chosen, runs, device=device, watch=watch, again=again)
    files = draw_run(run)
    if tensorboard:
        _write_events([run], files[0].parent)
    show(compare_runs([run]))
    summary = run.summary
    for unit, epsilon in summary.get("epsilon", {}).items():  # Runs of earlier releases lack the key.
        say(f"epsilon spent: {epsilon:.3g}, {'record-level (DP-SGD)' if unit == 'example' else 'member-level'}")
    say(f"{summary['seconds']:.1f} s on {summary['device']}, tier {summary['tier']}, {summary['threads']} threads")
    say(f"settings, curves and plots are in {files[0].parent}")


@lab_app.command(epilog="Next: p2pfl compare FOLDER --best KEY. The same p2pfl sweep continues one that was stopped.")
def sweep(
    scenario: ScenarioName,
    changes: Changes = None,
    vary: Annotated[
        list[str] | None, typer.Option(metavar="KEY=[VALUE, VALUE]", help="A list of values for a setting. Repeatable.")
    ] = None,
    jobs: Annotated[int | None, typer.Option(min=1, help="Number of processes. Default: one for each core.")] = None,
    runs: RunsFolder = Path("runs"),
    engine: Engine = None,
    device: Device = "cpu",
    backend: Annotated[
        str, typer.Option(help="processes, or ray, which needs the extra `ray`. The results are the same.")
    ] = "processes",
    address: Annotated[
        str | None, typer.Option(help="The address of a Ray cluster. Default: Ray starts on this machine.")
    ] = None,
    tensorboard: TensorBoard = False,
) -> None:
    """Run every combination of a scenario's lists of values, and compare the runs.

    Combinations that have a finished run are not run again.
    """
    from p2pfl.lab.results.comparison import compare as compare_runs
    from p2pfl.lab.results.comparison import save_comparison
    from p2pfl.lab.settings.scenario_files import load
    from p2pfl.lab.sweep import sweep as run_sweep
    from p2pfl.lab.sweep import varied
    from p2pfl.node.memory import keep_freed_blocks
    from p2pfl.report.trackers import event_writer

    keep_freed_blocks()
    chosen = varied(load(scenario, _with_engine(changes, engine)), vary or ())
    if tensorboard:
        event_writer()
    _describe(chosen)
    with going_on("sweep"), progress_bar("runs", or_lines=True) as watch:
        swept = run_sweep(chosen, runs, jobs=jobs, device=device, watch=watch, backend=backend, address=address)
    if tensorboard:
        _write_events(swept.runs, swept.folder)
    if swept.runs:
        has_sites = all(run.scenario.sites for run in swept.runs)
        comparison = compare_runs(swept.runs, x="seconds" if has_sites else "round")
        files = save_comparison(comparison, swept.folder)
        show(comparison)
        say(f"{counted(len(swept.runs), 'run')} in {swept.folder}, {swept.found} of them from earlier sweeps")
        say(f"table and figures: {', '.join(file.name for file in files)}")
        for key in RATES:
            if key in swept.keys and key in comparison.table and comparison.table[key].nunique() > 1:
                say(f"next: p2pfl compare {quoted(swept.folder)} --best {key}")
    for point, reason in swept.failures.items():
        say(f"failed: {point}: {reason}")
    if swept.failures:
        raise RoundFailed(f"{len(swept.failures)} of {len(swept.failures) + len(swept.runs)} runs failed")


@lab_app.command(epilog="Next: p2pfl report RUN draws one run again.")
def compare(
    context: typer.Context,
    runs: Annotated[list[Path], typer.Argument(metavar="RUN...", help="Folders of runs, or folders that hold some.")],
    metric: Annotated[
        str | None, typer.Option(help="The column of rounds.parquet to compare, such as loss or peer_loss.")
    ] = None,
    output: Annotated[Path, typer.Option("--output", "-o", help="The folder for the table and the figures.")] = Path(
        "runs/comparison"
    ),
    x: Annotated[
        str | None,
        typer.Option(
            "--x", help="round, seconds or bytes: what curves are drawn over. Default: round; with --sites, seconds."
        ),
    ] = None,
    best: Annotated[
        str | None,
        typer.Option(metavar="KEY", help="Keep each method's best value of a setting, such as training.learning_rate."),
    ] = None,
    mode: Annotated[
        str | None,
        typer.Option(help="min if lower values of the metric are better, or max. By default its name tells."),
    ] = None,
    target: Annotated[
        float | None,
        typer.Option(help="Rank by the rounds, seconds or bytes (--x) to this level. By default stopping.target."),
    ] = None,
    sites: Annotated[
        Path | None,
        typer.Option(
            metavar="TABLE", help="Compare trials of p2pfl run, by the time that they would take at these sites."
        ),
    ] = None,
    label: Annotated[
        list[str] | None,
        typer.Option(help="A name for each row in turn, or OLD=NEW for a setting, as in d-psgd=D-PSGD. Repeatable."),
    ] = None,
    ylabel: Annotated[str | None, typer.Option(help="What figures and tables call the metric.")] = None,
    log: Annotated[
        bool | None,
        typer.Option("--log/--linear", help="The metric's axis. Default: logarithmic over three decades or more."),
    ] = None,
) -> None:
    """Compare simulated runs or trials: their settings, their final results, and how fast they reach them."""
    if sites is not None:
        refuse_options(
            context, [name for name in context.params if name not in _OF_TRIALS], "does not apply with --sites"
        )
        _compare_trials(runs, sites, metric, output, x=x or "seconds", mode=mode, target=target)
        return
    from p2pfl.node.disk.trial_files import JOB_FILE

    if trial := next((folder for folder in runs if (folder / JOB_FILE).is_file()), None):
        raise InvalidConfig(f"{trial}: is a trial; add --sites TABLE, with each site's link and step_seconds")
    from p2pfl.lab.results.comparison import compare as compare_runs
    from p2pfl.lab.results.comparison import save_comparison
    from p2pfl.lab.results.runs import open_all

    comparison = compare_runs(
        open_all(runs),
        metric,
        x=x or "round",
        best=best,
        mode=mode,
        target=target,
        labels=label or (),
        ylabel=ylabel,
        log=log,
    )
    files = save_comparison(comparison, output)
    show(comparison)
    say(f"in {output}: {', '.join(file.name for file in files)}")


def _compare_trials(
    folders: Sequence[Path], sites: Path, metric: str | None, output: Path, *, x: str, mode: str | None,
    target: float | None,
) -> None:  # fmt: skip
    with without_collection():
        from p2pfl.lab.trials.comparison import compare_trials
        from p2pfl.lab.trials.report import comparison_lines, save_comparison

    comparison = compare_trials(folders, sites, metric, x=x, mode=mode, target=target)
    for line in comparison_lines(comparison):
        say(line)
    say(f"in {output}: {save_comparison(comparison, output).name}")


@contextmanager
def going_on(command: str) -> Iterator[None]:
    """Say after Ctrl-C how to go on."""
    try:
        yield
    except KeyboardInterrupt:
        say(f"to go on, run the same p2pfl {command} again")
        raise


def _with_engine(changes: Sequence[str] | None, engine: str | None) -> list[str]:
    return [*(changes or ()), *([] if engine is None else [f"engine={engine}"])]


def _write_events(runs: Sequence["Run"], folder: Path) -> None:
    from p2pfl.lab.results.events import write_events

    for run in runs:
        write_events(run)
    say(f"to see the event files: tensorboard --logdir {folder}")


def _is_swept(scenario: "Scenario", *keys: str) -> bool:
    """Return whether a sweep replaces one of these dotted keys, or its whole table."""
    return any(key in scenario.sweep or key.partition(".")[0] in scenario.sweep for key in keys)


def _unless_swept(scenario: "Scenario", key: str, value: str) -> str:
    """Return the name that a key has, or words like "each topology" if a sweep replaces it."""
    from p2pfl.learning.loading.class_files import short

    return f"each {key.partition('.')[2]}" if _is_swept(scenario, key) else short(value)


def _describe(scenario: "Scenario") -> None:
    """Print what is about to run, and whether masks are simulated."""
    from p2pfl.learning.loading.class_files import short

    averaging, training = scenario.averaging, scenario.training
    say(f"{scenario.name}: {scenario.description or 'no description'}")
    seeds = f"{len(scenario.seeds)} seeds" if len(scenario.seeds) > 1 else f"seed {scenario.seeds[0]}"
    task = _unless_swept(scenario, "data.task", scenario.data.task)
    algorithm = _unless_swept(scenario, "training.algorithm", training.algorithm)
    topology = _unless_swept(scenario, "averaging.topology", averaging.topology)
    parts = {"peers": f"{scenario.peers} peers", "method": f"{task}, {algorithm} on {topology}", "seeds": seeds}
    say(", ".join(words for key, words in parts.items() if key not in scenario.sweep))
    if scenario.engine == "simnet" and "engine" not in scenario.model_fields_set:
        say("on the engine simnet, which these settings need")
    attackers, defense = scenario.attackers, scenario.defense
    if scenario.compression.name != "none" and not _is_swept(scenario, "compression.name"):
        say(f"compression: {short(scenario.compression.name)}")
    if attackers.attack != "none" or defense.rule != "none":
        attack = f"attack: {_unless_swept(scenario, 'attackers.attack', attackers.attack)}"
        if not _is_swept(scenario, "peers", "attackers.attack", "attackers.count", "attackers.fraction"):
            attack = f"{counted(attackers.among(scenario.peers), 'attacker')}, {attack}"
        say(f"{attack}; defense: {_unless_swept(scenario, 'defense.rule', defense.rule)}")
    for key, values in scenario.sweep.items():
        say(f"for each {key} of {', '.join(short(str(value)) for value in values)}")
    if not _is_swept(scenario, "averaging.masks"):
        on = averaging.masks == "on"
        say(f"masks are {'on: values are rounded to their fixed-point format' if on else 'off: UNMASKED'}")
