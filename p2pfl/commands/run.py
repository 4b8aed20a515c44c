"""`p2pfl run`: a training script in a local trial, or at a real member."""

import os
import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperCommand

from p2pfl.commands.common import SUITES_HELP, Changes, ParameterOptions, TopologyOption, refuse_options, say
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.imports import without_collection
from p2pfl.core.text import counted, quoted

if TYPE_CHECKING:
    from p2pfl.script.runner import Script
    from p2pfl.trial.results import Result
    from p2pfl.trial.settings import TrialSettings

run_app = typer.Typer()

FollowedDataset = Annotated[
    str | None,
    typer.Option(help="With --follow: the dataset in peer.toml that the script reads. Default: your usual one."),
]
FollowedCommand = Annotated[
    str | None,
    typer.Option(
        help='Instead of SCRIPT: the command to start for each approved job, such as "srun python train.py". It runs '
        "without a shell, and must end its work on SIGTERM."
    ),
]
Allowed = Annotated[
    list[str] | None,
    typer.Option(
        "--allow",
        metavar="KIND",
        help="Go on despite a mistake of this kind, which its error names. Repeat it for several kinds.",
    ),
]
USUAL_PEERS = 4
USUAL_ROUNDS = 10
_JOB_SCRIPT = "{job.script}"
"""`p2pfl.script.runner.JOB_SCRIPT`, whose import would slow down every command."""
MAX_PEERS = 32
"""Each peer of a trial is two processes, each with the model."""
_STANDING_NOTES = ("algorithm", "took part", "metrics")
"""They would bury the advice. The start names the algorithm, a warning any absence, and `propose` the metrics."""
_OF_TRIALS = (
    "peers",
    "sites",
    "topology",
    "suite",
    "alpha",
    "weighted",
    "share_metrics",
    "no_baselines",
    "epsilon",
    "seed",
    "changes",
    "parameters",
    "inputs",
)


class _RunCommand(TyperCommand):
    """Notes how many words follow `--`. The parser drops that mark, and would take the first of them for SCRIPT."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ctx.meta["arguments"] = len(args) - args.index("--") - 1 if "--" in args else 0
        return super().parse_args(ctx, args)


@run_app.command(
    cls=_RunCommand, epilog="Next: after a trial, p2pfl propose FOLDER --like TRIAL. After a job, p2pfl export."
)
def run(
    context: typer.Context,
    target: Annotated[
        str | None,
        typer.Argument(
            metavar="SCRIPT", help="A Python file that calls p2pfl.join. Default with --config: the job's own script."
        ),
    ] = None,
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="[-- ARGUMENTS]", help="The script's own arguments.")
    ] = None,
    *,
    module: Annotated[
        bool, typer.Option("--module", "-m", help="SCRIPT is a module, as in python -m package.train.")
    ] = False,
    peers: Annotated[
        int | None,
        typer.Option(
            min=3,
            max=MAX_PEERS,
            help="The number of peers on this machine. Default: 4, or the number of nodes in the topology file.",
        ),
    ] = None,
    sites: Annotated[
        str | None,
        typer.Option(
            metavar="NAME,NAME,...",
            help="The names of sites with their own data, such as north,south,east. Each gets a peer, and its name "
            "replaces {site} in the script's arguments.",
        ),
    ] = None,
    rounds: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="The number of rounds. Default: the total_steps of p2pfl.join, but at most 100 for over 1,000 "
            "steps; without total_steps, 10, or 60 with --epsilon. With --alone, the default is the job's number.",
        ),
    ] = None,
    topology: TopologyOption = None,
    suite: Annotated[str | None, typer.Option(help=f"{SUITES_HELP} Default: aes.")] = None,
    alpha: Annotated[
        float | None,
        typer.Option(
            help="The Dirichlet concentration of the partitions' labels: 0.1 is very non-IID, and 100 nearly IID. "
            "Default: 0.5. Data without labels is split at random."
        ),
    ] = None,
    weighted: Annotated[bool, typer.Option("--weighted", help="Weight peers by their numbers of examples.")] = False,
    share_metrics: Annotated[
        bool, typer.Option("--share-metrics", help="Compute the metrics of evaluate= over all peers' examples.")
    ] = False,
    no_baselines: Annotated[
        bool, typer.Option("--no-baselines", help="Train only the federation. Such a trial can be proposed, too.")
    ] = False,
    epsilon: Annotated[
        str | None,
        typer.Option(
            metavar="NUMBER|none",
            help="The privacy budget of DP-SGD, such as 3. The script must use federation.private, or a "
            "trainer's callback. Default: none.",
        ),
    ] = None,
    seed: Annotated[
        int, typer.Option(min=0, max=2**31, help="The seed of the partitions, and of random, numpy and torch.")
    ] = 0,
    parameters: ParameterOptions = None,
    changes: Changes = None,
    inputs: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="A survey's values, as p2pfl export writes them. The trial adds them to its classes and categories.",
        ),
    ] = None,
    folder: Annotated[
        Path | None,
        typer.Option("--run", help="The folder for the results of a trial or of --alone. Default: a new one in runs/."),
    ] = None,
    config: Annotated[
        Path | None, typer.Option("--config", "-c", help="Your member's folder. The script then trains in a real job.")
    ] = None,
    job: Annotated[
        str | None, typer.Option(help="With --config: the job's id. Default: the only job that waits for your script.")
    ] = None,
    alone: Annotated[
        bool,
        typer.Option(
            "--alone",
            help="With --config: train without sending anything, to check the script and get your local-only baseline.",
        ),
    ] = False,
    follow: Annotated[
        bool, typer.Option("--follow", help="With --config: stay up, and run the script for each job that you approve.")
    ] = False,
    dataset: FollowedDataset = None,
    command: FollowedCommand = None,
    allowed: Allowed = None,
    yes: Annotated[
        bool, typer.Option("--yes", help="With --config: send the script's values to a survey without asking.")
    ] = False,
) -> None:
    """Federate your training script: in a local trial, or as a real member.

    Without --config, this is a trial. It starts peers on this machine, with secure aggregation, and compares
    local-only, federated and centralized training. For that comparison, the script must train on
    p2pfl.partition(dataset), and pass evaluate= to p2pfl.join. With --sites, there is no centralized run.

    With --config, the script trains on your own data, in a job that you have approved. Without SCRIPT, the script
    that the job carries is started with your arguments, in which {job.code} names the folder of its files.
    """
    _allow(allowed)
    if not follow:
        refuse_options(context, ("dataset", "command"), "applies only with --follow")
    if config is not None:
        refuse_options(context, _OF_TRIALS, "applies only to a trial, and with --config the job has the settings")
        target, arguments = _or_job_script(context, target, arguments or [])
        if follow:
            refuse_options(context, ("job", "alone", "rounds", "folder", "yes"), "does not apply with --follow")
            _follow(config, dataset, target, arguments or (), command=command, is_module=module)
            return
        script = script_named(target, is_module=module)
        if alone:
            environment = _environment_alone(script, config, job, rounds, folder)
        else:
            refuse_options(context, ("rounds", "folder"), "applies only to a trial, or with --alone")
            with without_collection():
                environment = _environment_of_member(script, config, job, yes=yes)
        _run_as_member(script, arguments or (), config, environment)
        return
    refuse_options(context, ("job", "alone", "follow", "yes"), "applies only with --config FOLDER")
    script = script_named(None if target == _JOB_SCRIPT else target, is_module=module)
    with without_collection():
        from p2pfl.core.settings import merged, settings_from
        from p2pfl.core.terms.series import combinations, grid_from
        from p2pfl.node.charter.chosen_topology import nodes_of, with_topology
        from p2pfl.node.charter.noise_terms import epsilon_from
        from p2pfl.node.jobs.survey.files import lists_for_trial
        from p2pfl.trial.settings import TrialSettings

    terms: dict[str, Any] = {"training": {"rounds": rounds or USUAL_ROUNDS}}
    if topology is not None:
        terms["averaging"] = with_topology({}, topology)
    if suite is not None:
        terms["security"] = {"suite": suite}
    names = () if sites is None else _site_names(context, sites)
    if peers is None:
        peers = len(names) or len(nodes_of(terms.get("averaging", {}))) or USUAL_PEERS
    if not 3 <= peers <= MAX_PEERS:
        raise InvalidConfig(f"{topology}: has {peers} nodes; give a trial a graph of 3 to {MAX_PEERS}")
    changed = settings_from(changes or ())
    terms = merged(terms, changed)
    budget = epsilon_from(epsilon) or "none"
    grid = grid_from(parameters or ())
    variants = combinations(grid)
    settings = TrialSettings(
        script,
        terms,
        _for_trial(script, arguments or ()),
        peers,
        alpha,
        seed,
        weighted,
        names,
        share_metrics,
        budget,
        parameters=variants[0],
        further_values={} if inputs is None else lists_for_trial(inputs),
        has_baselines=not no_baselines,
    )
    if rounds is None and "rounds" not in changed.get("training", {}):
        settings = replace(settings, has_default_rounds=True)
    if len(variants) > 1:
        _run_trials(context, settings, grid, folder)
    else:
        result, folder = _run_and_store(context, settings, folder)
        _show(context, result, folder, settings)


def _or_job_script(context: typer.Context, target: str | None, arguments: list[str]) -> tuple[str | None, list[str]]:
    """Return SCRIPT and its arguments. If nothing before `--` names what to start, it is the job's own script."""
    if context.params["module"] or context.params["command"] is not None:
        return target, arguments
    if target is None:
        return _JOB_SCRIPT, arguments
    return (_JOB_SCRIPT, [target, *arguments]) if context.meta["arguments"] > len(arguments) else (target, arguments)


def _allow(kinds: list[str] | None) -> None:
    if kinds:
        from p2pfl.script.stops import allow

        allow(*kinds)


def _follow(
    config: Path,
    dataset: str | None,
    target: str | None,
    arguments: Sequence[str],
    *,
    command: str | None,
    is_module: bool,
) -> None:
    from p2pfl.script.launch.follow import Follower, command_words

    if command is None:
        Follower(config, dataset, script_named(target, is_module=is_module), arguments, say).run()
    elif target is None and not is_module:
        Follower(config, dataset, None, command_words(command), say).run()
    else:
        raise InvalidConfig(
            '--command replaces SCRIPT and its arguments; quote all of it, as in "srun python train.py"'
        )


def script_named(name: str | None, *, is_module: bool) -> "Script":
    if name == _JOB_SCRIPT:
        return name
    if name is None:
        raise InvalidConfig("SCRIPT is missing; name your training script, as in p2pfl run train.py")
    return _module_named(name) if is_module else _file_named(name)


def _file_named(name: str) -> Path:
    script = Path(name)
    if not script.is_file():
        raise InvalidConfig(
            f"{script}: there is no such file; name your training script, as in p2pfl run train.py, or a module with -m"
        )
    if script.suffix not in (".py", ""):
        raise InvalidConfig(f"{script}: is no Python script; name a .py file, and export a notebook as one first")
    return script


def _module_named(name: str) -> str:
    if "/" in name or name.endswith(".py") or not all(name.split(".")):
        raise InvalidConfig(f"-m {name}: is no module's name; write it as in -m package.train, or leave -m out")
    return name


def _for_trial(script: "Script", arguments: Sequence[str]) -> list[str]:
    """Return the arguments with the script's folder for `{job.code}`, so that members can type the same."""
    from p2pfl.script.arguments import JOB_CODE
    from p2pfl.script.runner import folder_of

    return [each.replace(JOB_CODE, str(folder_of(script))) for each in arguments]


def _site_names(context: typer.Context, sites: str) -> tuple[str, ...]:
    refuse_options(context, ("peers", "alpha"), "applies only to partitions, and with --sites each has its own data")
    names = tuple(name.strip() for name in sites.split(",") if name.strip())
    if not 3 <= len(names) <= MAX_PEERS:
        raise InvalidConfig(
            f"--sites has {counted(len(names), 'name')}; give 3 to {MAX_PEERS}, with commas and without spaces, "
            "as in north,south,east"
        )
    return names


def _script_text(script: "Script") -> str:
    return "the job's script" if script == _JOB_SCRIPT else quoted(script)


def _environment_of_member(script: "Script", config: Path, job: str | None, *, yes: bool) -> dict[str, str]:
    from p2pfl.commands.job_common import arrived_job
    from p2pfl.node.consortium.client import Consortium
    from p2pfl.script.launch.job_run import seed_variable
    from p2pfl.script.links.job_choice import waiting_job
    from p2pfl.script.role import FOLDER, JOB, YES

    consortium = Consortium(config)
    job_id = waiting_job(config) if job is None else arrived_job(consortium, job).id
    training = "the charter's training" if job_id is None else f"job {job_id[:8]}"
    typer.echo(f"running {_script_text(script)} as {consortium.name}, for {training}", err=True)
    consent = {YES: "1"} if yes else {}
    return {FOLDER: str(config.absolute()), JOB: job_id or ""} | seed_variable(consortium, job_id) | consent


def _environment_alone(
    script: "Script", config: Path, job: str | None, rounds: int | None, wanted: Path | None
) -> dict[str, str]:
    from p2pfl.commands.job_common import arrived_job
    from p2pfl.node.consortium.client import Consortium
    from p2pfl.node.disk.new_folder import empty_folder
    from p2pfl.script.launch.carried import start_of
    from p2pfl.script.launch.job_run import seed_variable
    from p2pfl.script.links.alone.plan import plan_for
    from p2pfl.script.links.job_choice import job_to_try
    from p2pfl.script.role import FOLDER, JOB

    consortium = Consortium(config)
    job_id = job_to_try(config) if job is None else arrived_job(consortium, job).id
    start_of(None if job_id is None else consortium.job(job_id), script, ())  # A refusal must leave no folder.
    plan = plan_for(consortium, job_id, rounds)
    seed = seed_variable(consortium, job_id, stores=False)  # `--alone` only reads the member's folder.
    folder = empty_folder(wanted, Path("runs", f"{consortium.name}-alone"))
    training = "the charter's training" if job_id is None else f"job {job_id[:8]}"
    typer.echo(f"running {_script_text(script)} as {consortium.name} alone, with the settings of {training}", err=True)
    return {FOLDER: str(config.absolute()), JOB: job_id or ""} | plan.save(folder) | seed


def _run_as_member(script: "Script", arguments: Sequence[str], config: Path, environment: dict[str, str]) -> None:
    """Run the script for the job in `environment`, or for all jobs that are left of its series."""
    from p2pfl.commands.job_common import say_all
    from p2pfl.commands.text.series import series_table
    from p2pfl.node.consortium.script_client import LastingConsortium
    from p2pfl.node.consortium.script_runs import note_start_by_hand
    from p2pfl.script.arguments import filled
    from p2pfl.script.launch.carried import start_of
    from p2pfl.script.launch.job_run import remaining, run_job, run_with_files
    from p2pfl.script.launch.series_run import run_series
    from p2pfl.script.links.job_choice import parameters_of
    from p2pfl.script.role import ALONE, JOB, OUTPUT, own_output

    environment = {OUTPUT: str(own_output() or Path.cwd())} | environment
    output = Path(environment[OUTPUT])
    job = LastingConsortium(config).job(environment[JOB]) if environment[JOB] else None
    start = start_of(job, script, arguments)
    if job is not None and ALONE not in environment:
        if followed := note_start_by_hand(job.consortium.file, job.consortium.file.find(job.id)):
            say(f"the output folder is the follower's, {quoted(followed)}; no notification will deploy its files")
        is_in_series = getattr(job.terms().charter, "series", None) is not None
        if is_in_series and (own := remaining(job.series())):
            run_series(config, job.series(), script, arguments, say)
            say_all(series_table(job.series_results()))
            if lapsed := [each.id[:8] for each in own if each.state == "lapsed"]:
                raise RoundFailed(
                    f"{counted(len(lapsed), 'job')} of the series lapsed; p2pfl jobs {quoted(config)} {lapsed[0]} "
                    "says why, and how to go on"
                )
            if not any(each.result for each in job.series()):
                raise RoundFailed(f"no job of the series has a result; p2pfl jobs {quoted(config)} says why")
            if all(row.mistake for row in job.series_results() if row.state == "done"):
                raise RoundFailed(f"no job of the series has a usable model; p2pfl jobs {quoted(config)} says why")
            say(f"next: p2pfl export {quoted(config)} model.safetensors --job JOB")
            return
        if followed or is_in_series:  # The job has a folder of its own, which gets its result.
            code = run_job(config, job, script, arguments, say, output=followed).code
            raise typer.Exit(1 if code is None or code < 0 else code)
    words, of_parameters = filled(arguments, parameters_of(config, environment[JOB] or None), output, start.code)
    environment |= of_parameters | start.environment
    if start.files:
        raise typer.Exit(run_with_files(start, words, environment))
    _become_script(start.script, words, environment)


def _become_script(script: "Script", arguments: Sequence[str], environment: dict[str, str]) -> None:
    """Replace this process by the script, which so gets the terminal and all signals."""
    from p2pfl.script.runner import command_for, with_hash_seed

    command = command_for(script, arguments)
    os.execve(command[0], command, with_hash_seed(os.environ | environment))  # noqa: S606 - the user's own script


def _run_trials(context: typer.Context, settings: "TrialSettings", grid: dict[str, Any], wanted: Path | None) -> None:
    """Run a trial for each combination, in a numbered folder. The folder above them can be proposed as a series."""
    import tomlkit

    from p2pfl.core.terms.hints import HintTerms, TrialUpdate
    from p2pfl.core.terms.series import combinations, parameters_text
    from p2pfl.node.disk.inputs_file import trial_lists, write_trial_lists
    from p2pfl.node.disk.store import link
    from p2pfl.node.disk.trial_files import JOB_FILE, START_FILE, read_hints, write_hints
    from p2pfl.trial.code import store_code
    from p2pfl.trial.folder import trial_folder
    from p2pfl.trial.report import series_lines

    began = time.time()
    results = {}
    remarks = []
    updates: list[TrialUpdate] = []
    with trial_folder(wanted) as folder:
        for number, variant in enumerate(combinations(grid), start=1):
            name = f"{number}: {parameters_text(variant)}"
            say(f"trial {name}")
            try:
                results[name], last = _run_and_store(
                    context, replace(settings, parameters=variant), folder / str(number)
                )
            except RoundFailed as error:  # Divergence can crash a baseline, whose updates no peer refuses.
                remarks.append(f"trial {name} failed: {error}")
            else:
                updates += read_hints(last).updates or ()
                remarks += [f"warning: trial {name}: {warning}" for warning in results[name].warnings]
        for line in ("", *series_lines(results), *remarks):
            say(line)
        if not results:
            raise RoundFailed("all trials have failed; mend the script, or try other values")
        link(last / START_FILE, folder / START_FILE)
        job: dict[str, Any] = tomlkit.loads((last / JOB_FILE).read_text("utf-8")).unwrap() | {"parameters": grid}
        if "inputs" in job:
            link(last / job["inputs"], folder / job["inputs"])
        (folder / JOB_FILE).write_text(tomlkit.dumps(job), "utf-8")
        if lists := trial_lists(last):
            write_trial_lists(folder, lists)
        write_hints(folder, HintTerms(names=read_hints(last).names, updates=tuple(updates)))
        store_code(folder, settings.script, context.params["arguments"] or (), began)
    say("")
    _show_next(context, folder, settings, min((result.objection for result in results.values()), key=len))


def _run_and_store(context: typer.Context, settings: "TrialSettings", wanted: Path | None) -> tuple["Result", Path]:
    """Run a trial, and store its code with the arguments as they were typed."""
    began = time.time()
    result, folder = _run_trial(settings, wanted, debug=bool(context.obj))
    from p2pfl.trial.code import store_code

    store_code(folder, settings.script, context.params["arguments"] or (), began)
    return result, folder


def _run_trial(settings: "TrialSettings", wanted: Path | None, *, debug: bool) -> tuple["Result", Path]:
    from p2pfl.node.disk.placed_files import verify_own
    from p2pfl.trial.folder import trial_folder
    from p2pfl.trial.peers import start_fork_server

    verify_own(Path.cwd())
    with trial_folder(wanted) as folder:
        start_fork_server()  # Its imports take another core while this process does its own.
        with without_collection():
            from p2pfl.trial.copies import LOG_FILE, ScriptFailed
            from p2pfl.trial.run import Trial

        say(f"trial of {quoted(settings.script)}; the script's output goes to {quoted(folder)}/*/{LOG_FILE}")
        try:
            result = Trial(folder, settings, say, debug=debug).run()
        except ScriptFailed as failure:
            sys.stderr.write(failure.output)
            raise
        from p2pfl.trial.report import write_report  # The trial has loaded it while it waited.

        write_report(folder, result)
    return result, folder


def _show(context: typer.Context, result: "Result", folder: Path, settings: "TrialSettings") -> None:
    from p2pfl.node.disk.run_files import MODEL_FILE
    from p2pfl.script.stops import error_for
    from p2pfl.trial.report import PLOT_FILE, table_lines

    say("")
    if result.metrics:
        for line in [*table_lines(result), ""]:
            say(line)
    _show_facts({"gain": result.gain_lines()})
    for warning in result.warnings:
        say(f"warning: {warning}")
    files = [MODEL_FILE, PLOT_FILE] if result.metrics or result.gossip else [MODEL_FILE]
    _show_facts(
        {
            "advice": _advice_lines(context, result),
            **{label: lines for label, lines in result.notes.items() if label not in _STANDING_NOTES},
            "results": [", ".join(str(folder / name) for name in files)],
        }
    )
    if result.fault is not None:
        raise error_for(result.fault)
    _show_next(context, folder, settings, result.objection)


def _advice_lines(context: typer.Context, result: "Result") -> list[str]:
    lines = []
    for advice in result.advice:
        lines += advice.text.splitlines()
        if advice.options:
            lines.append(f"  {_command_with(context, advice.options, advice.dropped)}")
    return lines


def _command_with(context: typer.Context, options: Mapping[str, Any], dropped: Sequence[str]) -> str:
    """Return the user's command with these parameters, and without `--run`, whose folder is now taken."""
    added = options.get("changes", ())
    replaced = {change.partition("=")[0] for change in added} | {f"training.{name}" for name in options}
    replaced.update(dropped)
    kept = [change for change in context.params["changes"] or () if change.partition("=")[0].strip() not in replaced]
    values = {**context.params, **options, "changes": [*kept, *added], "folder": None}
    words = ["p2pfl", "run", values.pop("target")]
    arguments = values.pop("arguments")
    for option in context.command.params:
        value = values.get(option.name or "")
        if value is True:
            words.append(option.opts[0])
        elif value not in (None, option.default):
            for each in value if option.multiple else [value]:
                words += [option.opts[0], str(each)]
    return shlex.join([*words, "--", *arguments] if arguments else words)


def _show_facts(facts: Mapping[str, Sequence[str]]) -> None:
    for label, lines in facts.items():
        for place, line in enumerate(filter(None, lines)):
            say(f"{'' if place else label:<12}{line}")


def _show_next(context: typer.Context, folder: Path, settings: "TrialSettings", objection: str) -> None:
    from p2pfl.node.disk.inputs_file import trial_lists
    from p2pfl.node.disk.trial_files import TrialCommand, write_command
    from p2pfl.trial.code import sending_lines

    can_survey = bool(trial_lists(folder)) and "privacy" not in settings.sections()
    if can_survey:
        words = shlex.split(_command_with(context, {"inputs": None}, ()))
        write_command(folder, TrialCommand(folder=str(Path.cwd()), words=tuple(words)))
    if objection:
        say(f"next: another trial, since {objection}")
        return
    if can_survey and not settings.further_values:
        survey = f"p2pfl propose FOLDER --like {quoted(folder)} --survey"
        say(f"if members may have other classes or categories, first: {survey}")
    weighted = " --weighted MAX" if settings.weighted else ""
    say(f"next, among real members: p2pfl propose FOLDER --like {quoted(folder)}{weighted}")
    for line in sending_lines(folder):
        say(f"  {line}")
