"""`p2pfl.join`, and what a script can call on its result.

Three layers do the work: `loop/own_loop.py` follows the user's loop, `loop/steps.py` goes from round to round, and
`session.py` exchanges the model with the peer. The trainers' callbacks use the lower two. All ask `position.py`
what comes next.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from numbers import Integral
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, cast

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.metrics import Mode
from p2pfl.core.terms import PrivacyTerms
from p2pfl.core.verdict import Verdict
from p2pfl.node.jobs.training.verdict import judge_training
from p2pfl.script.code_digests import code_digests
from p2pfl.script.digests import digests_of
from p2pfl.script.frameworks import as_given, as_one_model, link_for, weights_of
from p2pfl.script.hints.at_join import look_at_variables
from p2pfl.script.job_parameters import from_launcher, verify_received
from p2pfl.script.links.link import KeepsNotes
from p2pfl.script.links.opening import folder_and_job
from p2pfl.script.loop.lifetime import Lifetime
from p2pfl.script.loop.own_loop import Loop
from p2pfl.script.main_guard import verify_is_script
from p2pfl.script.mistakes.end_check import check_last_join
from p2pfl.script.model.description import description_of
from p2pfl.script.model.pretrained import following_configuration, pretrained_of
from p2pfl.script.model.weights import Evaluate
from p2pfl.script.partitioning import partitioned_examples
from p2pfl.script.privacy.rules import BOTH_PERSONS, NO_BATCHES, NO_DP, ONLY_ONCE
from p2pfl.script.role import own_output, own_role
from p2pfl.script.session import Session
from p2pfl.script.sharing.numbers import number_of
from p2pfl.script.sharing.statistics import Member, fitted_for, has_totals, joining
from p2pfl.script.sharing.survey import answer_survey
from p2pfl.script.trial.link import TrialLink, open_trial_link

if TYPE_CHECKING:
    from p2pfl.script.privacy.output_probe import Scale
    from p2pfl.script.privacy.steps import Private
    from p2pfl.script.torch_weights import TorchWeights


def join(
    folder: str | Path | None = None,
    model: Any = None,
    *,
    keep: Sequence[Any] = (),
    evaluate: Evaluate | None = None,
    better: Mapping[str, Mode] | None = None,
    examples: int | None = None,
    job: str | None = None,
    same: Mapping[str, Any] | None = None,
    compare_code: bool = True,
    total_steps: int | None = None,
    own_statistics: bool | None = None,
) -> "Joined":
    """Take part in federated training with this model, in a loop of your own.

        federation = p2pfl.join(model=model, keep=[optimizer], total_steps=epochs)
        for epoch in federation:
            train(model)
            if federation.step():  # the model is now the global one
                validate_and_save(model)

    After the loop the model has the job's result. A script that is started again goes on where it was. If the job
    has ended meanwhile, it repeats its last step, so that it can save the result.
    Under `torchrun`, every rank calls it, after `init_process_group`; together they are one member.

    It also works in a `with` statement. Without one, it is closed by the last round, `Joined.close`, another `join`
    for the same folder, or the program's exit.

    Args:
        folder: the member's folder, with a charter that all have signed. None: `p2pfl run` provides it. A local
            trial ignores `folder` and `job`.
        model: a model of torch, Keras or Flax's NNX, or a pytree of arrays; see `Joined.model`. It has the names and
            shapes of the charter's initial model, and may be on any device. A dict or list of torch modules counts as
            one model, in which a wholly frozen module, such as an EMA, is averaged too. There, an EMA may also be a
            plain object or a dict of tensors.
        keep: what must survive a restart: optimizers, schedules, other objects with `state_dict`, `Generator`s, and
            dicts of numbers. The optimizers and schedulers of a torch model are kept unasked, if they exist by now.
            Without torch: optimizers of Keras and Flax, and dicts or lists of arrays.
        evaluate: returns the metrics of a model by name, as numbers or torchmetrics objects, which are then reset.
            If the job shares them, numbers need `examples`, the size of the validation set; see `Joined.metrics`.
            `training.patience` without `training.monitor` needs `loss`, whose mean over the members all of them learn.
            Each held-out metric can reject the job's result, and a script with none that can is stopped.
        better: for metrics whose names do not tell, whether `"max"` or `"min"` is better, as in `{"score": "max"}`.
            It goes before `training.monitor_mode`, and before a torchmetrics object's `higher_is_better`.
        examples: the number of training examples, for `--weighted`. Default: that of `p2pfl.partition`'s result.
        job: the id of an approved job, or its beginning, to train beside `p2pfl serve`. None: that of `p2pfl run`,
            or else the charter's own training, for which a peer is started, or the one approved job that waits.
        same: what must be equal at all members, by name, such as the list of classes. Before its first round the peer
            compares hashes with the other members, and ends the script if its value is not that of most.
            They can test guesses against a hash, also under DP, so give only public values. A model of transformers or
            PEFT adds its labels and its adapters' scaling. `{}` compares nothing, not even names with the job's, and
            lets the script keep a transformer that it has fitted without `p2pfl.fit`.
        compare_code: whether to compare hashes of the script and its local modules with the other members, and to
            warn if they differ.
        total_steps: the length of your loop, in epochs, batches or whatever `Joined.step` counts. The steps are divided
            evenly among the job's rounds, and `join` returns with the model and `keep` loaded. None: a step is a round.
            For more rounds than epochs, see `Joined.epoch`.
        own_statistics: whether the model has this site's own running statistics of batch norm whenever the script
            validates and saves it, as sites with different scanners need. None: while `evaluate` clearly
            prefers them. Training, the update and shared metrics keep the averaged ones. Only for torch, and not with
            DP.

    Raises:
        InvalidConfig: the folder, the charter, the model, `better`, `total_steps` or a value of `same` does not fit.
        RoundFailed: the peer has refused an update or ended before the last round, or another rank has failed.
        SystemExit: with code 0, if the job is a survey and has the script's values.
    """
    if total_steps is not None:
        total_steps = _checked_steps(total_steps)
    lifetime = Lifetime()
    with lifetime.closing_on_error():
        session = open_session(
            lifetime,
            folder,
            model,
            total_steps,
            keep=keep,
            evaluate=evaluate,
            better=better,
            examples=examples,
            job=job,
            same=same,
            compare_code=compare_code,
            own_statistics=own_statistics,
        )
        return Joined(session, lifetime, total_steps)


def _checked_steps(total_steps: object) -> int:
    if isinstance(total_steps, bool) or not isinstance(total_steps, Integral) or total_steps < 1:
        raise InvalidConfig(f"p2pfl.join: total_steps is {total_steps!r}; give the loop's length as an int, at least 1")
    return int(total_steps)


def open_session(
    lifetime: Lifetime,
    folder: str | Path | None,
    model: Any,
    total_steps: int | None,
    /,
    *,
    keep: Sequence[Any] = (),
    evaluate: Evaluate | None = None,
    better: Mapping[str, Mode] | None = None,
    examples: int | None = None,
    job: str | None = None,
    same: Mapping[str, Any] | None = None,
    compare_code: bool = True,
    tokenizer: Any = None,
    has_trainer: bool = False,
    own_statistics: bool | None = None,
) -> Session:
    """Reach the member's peer or the trial, until `lifetime` is closed.

    `tokenizer` and `has_trainer` are for a trainer's callback. The other arguments are those of `join`.
    """
    verify_is_script()
    if model is None:
        raise InvalidConfig("p2pfl.join: the model is missing; write p2pfl.join(model=model)")
    weights = weights_of(model, kept_objects(keep))
    digests = digests_of(same)
    role = own_role()
    member: Member
    if role is None:
        folder, job = folder_and_job(folder, job)
        member = folder.resolve()
        opening = link_for(weights, folder, job)
    else:
        member = role
        verify_received(from_launcher("all"), "p2pfl.join")
        role.tell("planned", total_steps=total_steps)
        opening = open_trial_link(role, weights, partitioned_examples() if examples is None else int(examples))
    check_last_join()
    lifetime.begin(member)
    link = lifetime.contexts.enter_context(opening)
    has_summed = lifetime.contexts.enter_context(joining(member))
    if role is None and (survey := link.terms().survey):
        answer_survey(link, survey, member)
        lifetime.close()  # First, or the other ranks would take the exit for a failure.
        raise SystemExit(0)
    code = code_digests() if compare_code and role is None else {}  # The copies in a trial run one file.
    session = Session(
        link,
        weights,
        evaluate,
        examples,
        digests,
        code,
        has_summed=has_summed,
        total_steps=total_steps,
        own_statistics=own_statistics,
        has_trainer=has_trainer,
        better=better,
    )
    if has_summed and isinstance(link, TrialLink):
        link.probe_unit(weights, session.evaluation)
    lifetime.at_success.append(session.end_report.send)
    lifetime.contexts.enter_context(session)
    if same is None or same:
        session.described = digests_of(description_of(weights, session.personal_keys, tokenizer))
    pretrained = pretrained_of(weights.model, session.name_of_key, tokenizer, session.terms.base)
    if pretrained and isinstance(link, KeepsNotes):
        link.store_note(pretrained)
        renew = following_configuration(weights.model, pretrained, link.store_note)
        lifetime.contexts.callback(renew)
        lifetime.at_success.insert(0, renew)  # Scripts also set labels just before they save.
    if session.is_first_rank:
        charter, personal = session.terms.charter, session.personal_keys
        look_at_variables(weights, charter, personal, same, fitted_for(member), has_totals=has_totals(member))
    return session


def kept_objects(keep: Any) -> list[Any]:
    """Return the objects in `keep`, which may be a single one. None stands for one that an option has turned off."""
    listed = keep if isinstance(keep, list | tuple) else [keep]
    return [each for each in listed if each is not None]


class Joined:
    """What `join` returns. Iterate over it to train, or call `step` from a loop or a callback of your own.

    The loop yields the numbers of the remaining steps, from 0; without `total_steps`, those of rounds. Numbers skip
    after missed rounds, and one may come again after a restart. With `total_steps` and `step`, the last pass has the
    last number, also after early stopping. A pass that does not call `step` makes that call at its end. After `break`,
    the round's update is not sent.
    """

    def __init__(self, session: Session, lifetime: Lifetime, total_steps: int | None) -> None:
        self._session = session
        self._lifetime = lifetime
        self._has_told_steps = False
        self._loop = Loop(session, self._lifetime, total_steps)
        if session.terms.charter.is_private_script:
            self._loop.verify_steps_are_rounds("p2pfl.join: DP-SGD")
        elif total_steps is not None:
            self._loop.start()

    def __enter__(self) -> Self:
        self._lifetime.has_with = True
        return self

    def __exit__(self, kind: object, error: BaseException | None, frames: object) -> None:
        self._lifetime.close(error)
        if error is None:
            self._session.end.verify_result()

    def __iter__(self) -> Iterator[int]:
        return self._loop.passes()

    def step(self) -> bool:
        """Count one step, and end the round if one is due. Call it after training, before you validate and save.

        At the end of a round it sends the model, blocks until the average arrives, and loads that. The last call loads
        the job's result, which under `training.monitor` is the best model. With several ranks, all call it together.

        An outer step, such as that of `spectral`, is added when training goes on: at the top of the loop over the
        federation, or else in `epoch`, `batches` or `private`. A loop with none of these gets it here already.

        Returns:
            Whether the model is now the global one, which you can validate and save. In one group, that is so after
            each round with an average. On a graph, or with several groups, members hold different averages until all
            of them average at the end. The job's last step always returns True.

        Raises:
            InvalidConfig: it is called twice in one pass of the loop, outside any round, or after the last one.
            RoundFailed: as for `join`.
        """
        return self._loop.step()

    def close(self) -> None:
        """Leave the federation without sending an update. Later calls do nothing."""
        self._lifetime.close()

    @property
    def steps_done(self) -> int:
        """The steps so far, also those before a restart or in missed rounds. A loop of your own goes on from here."""
        return self._loop.steps_done

    @property
    def is_finished(self) -> bool:
        """Whether the model has the job's result. A loop with a counter of its own may then have steps left."""
        return self._loop.steps.is_finished

    @property
    def rounds(self) -> int:
        """The job's number of rounds."""
        return self._session.training.rounds

    @property
    def local_steps(self) -> int:
        """The job's `training.local_steps`, which `batches` follows; under DP-SGD, `len(private)`."""
        if self._session.private is not None:
            return self._session.private.promised_steps()
        self._has_told_steps = True
        return self._session.training.local_steps

    @property
    def batch_size(self) -> int:
        """The job's `training.batch_size`, which `private` follows. A loader sets its own."""
        return self._session.training.batch_size

    @property
    def model(self) -> Any:
        """The model, in the form in which `join` got it. Each round's weights are written into it.

        If training returns new arrays, as in JAX, set this to them before the round ends.
        """
        self._loop.note_model(is_read=True)
        return as_given(self._session.weights.model)

    @model.setter
    def model(self, model: Any) -> None:
        self._loop.note_model(is_read=False)
        self._session.weights.model = as_one_model(model)

    @property
    def metrics(self) -> dict[str, Any]:
        """The shared metrics over all members' examples: floats, or numpy arrays such as a confusion matrix.

        In a round they are those of the average that it began with, and after the loop those of the final model. Empty
        if the job shares none, or not all members have evaluated that model.
        """
        return self._session.evaluation.metrics

    @property
    def output(self) -> Path:
        """The script's output folder: the working folder, or its own in a trial, a series, `--follow` or `--alone`."""
        self._session.watch.note_output()
        return own_output() or Path.cwd()

    @property
    def noise(self) -> PrivacyTerms | None:
        """The charter's table `privacy`, with the noise that the peer adds to this member's updates; None for none."""
        return self._session.terms.charter.privacy

    @property
    def verdict(self) -> Verdict:
        """How much the training can reveal about one person in the data, by the charter's settings.

        Noise that the script adds without `private` is not taken into account, because no peer can check it.
        """
        return judge_training(self._session.terms.charter).verdict

    @property
    def verdict_reason(self) -> str:
        """What the other members learn of one person, in a sentence or two."""
        has_persons = self._session.private is not None and self._session.private.unit == "person"
        return judge_training(self._session.terms.charter, has_persons=has_persons).reason

    def epoch[Loader: Iterable[Any]](self, loader: Loader, accumulate: int = 1) -> Loader:
        """Return one whole pass over a loader, in which the members average several times.

            for epoch in federation:
                for inputs, targets in federation.epoch(loader):
                    ...
                if federation.step():

        If the job has k times as many rounds as `total_steps`, k - 1 rounds end between batches, evenly spaced, and
        `step` ends the last. With no more rounds than steps, it ends none. After a restart or missed
        rounds, the pass has only the batches from the job's round on. With several ranks, all call it.

        Args:
            loader: an iterable of batches with a `len`, which may be an estimate. The result has that length, and
                attributes such as `dataset`.
            accumulate: the batches in one step of the optimizer. Rounds end only at multiples of it.

        Raises:
            InvalidConfig: `accumulate` is below 1. With k over 1: the loader has no `len`, no batch, another `len` at
                each rank, or fewer than k steps; or the pass is left early, read ahead, or made twice in an epoch.
            RoundFailed: as for `join`.
        """
        return cast("Loader", self._loop.epoch(loader, accumulate))

    def batches[Batch](self, loader: Iterable[Batch], accumulate: int = 1) -> Iterator[Batch]:
        """Yield this round's batches: `training.local_steps` times `accumulate`, whatever the size of the dataset.

        `training.window` ends them sooner: between two steps, after at least one. The next round goes on at the same
        place in the loader. Before each pass, `set_epoch` of the loader, its sampler or its dataset is called. A
        restarted script goes on there too. With several ranks, all call it, and get equally many batches.

        Args:
            loader: any iterable of batches that can be iterated again, or is endless. The same object in each round.
            accumulate: the batches in one step of the optimizer, for gradient accumulation.

        Raises:
            InvalidConfig: no round is under way, a pass has no batch, `accumulate` is below 1, the job has DP-SGD, or
                `total_steps` is not its number of rounds.
        """
        if self._session.terms.charter.is_private_script:
            raise InvalidConfig(NO_BATCHES)
        self._loop.verify_steps_are_rounds("federation.batches")
        self._loop.begin_training()
        self._session.window.begin()
        return self._session.batches.of(loader, accumulate)

    def private(
        self,
        dataset: Any,
        loss: Callable[..., Any] | None = None,
        *,
        persons: Any = None,
        collate: Callable[[list[Any]], Any] | None = None,
        public_shapes: bool = False,
        held_out: Any = None,
        held_out_persons: Any = None,
        outputs: "Scale | None" = None,
    ) -> "Private":
        """Return the steps of DP-SGD for a job with `--epsilon`. Call it once, before the loop over the rounds.

            private = federation.private(train_set, loss=cross_entropy)
            for round in federation:
                for _ in private:  # draws a batch, and sets each .grad to a clipped mean with noise
                    optimizer.step()

        A round has `len(private)` steps. Sampling and noise ignore all seeds, and a row that fails counts as zero.
        `verdict_reason` says under which conditions the job's epsilon holds.

        Args:
            dataset: has a length, and for each index `(input, target)`, `(input, input, ..., target)`, or a dict of the
                model's arguments, with the target under `labels` or `label`.
            loss: gets the model's outputs and the targets for a batch of one row. None: the model's `outputs.loss`.
            persons: an id for each row, [rows]. Epsilon then holds for each person, and all persons weigh the same.
            collate: makes a batch from a list of one item.
            public_shapes: declares that the rows' shapes are no secret, as when all are padded to a constant length.
                Rows of equal shape are then computed in batches, which is faster. A row of another shape still counts.
            held_out: rows like those of `dataset`, which only an evaluation job with `--epsilon` reads. `metrics` then
                has the model's noisy metrics over all members' rows.
            held_out_persons: with `persons`, an id for each row of `held_out`. One row of each person is drawn.
            outputs: what a classifier returns in `eval` mode: `"logits"`, `"probabilities"` or `"log-probabilities"`.
                Needed only if a warning says that synthetic rows leave it unclear.

        Raises:
            InvalidConfig: the job has no DP-SGD, or a layer cannot be trained with it. Later: for a step that is not
                paid for, any other backward pass into the model, a changed buffer, or a round without a step.
            RoundFailed: the model or the loss fails whatever a row's values are.
        """
        charter = self._session.terms.charter
        if not (charter.is_private_script or charter.is_evaluation):  # The same script evaluates its model later.
            raise InvalidConfig(NO_DP)
        if self._session.private is not None or self._loop.has_iterated:
            raise InvalidConfig(ONLY_ONCE)
        self._session.verify_can_be_private()
        from p2pfl.script.privacy.held_out import HeldOutRows  # noqa: PLC0415 - imports torch
        from p2pfl.script.privacy.steps import Private, PrivateRounds  # noqa: PLC0415 - imports torch

        if held_out is not None:
            if (persons is None) != (held_out_persons is None):
                raise InvalidConfig(BOTH_PERSONS)
            model = self._session.weights.model
            self._session.evaluation.held_out = HeldOutRows(model, held_out, loss, held_out_persons, collate, outputs)
            self._session.evaluation.held_out.warn_if_unclear()
        self._session.private = PrivateRounds(
            cast("TorchWeights", self._session.weights),
            charter,
            dataset,
            loss,
            persons=persons,
            collate=collate,
            public_shapes=public_shapes,
        )
        if self._has_told_steps:
            self._session.private.promised_steps()
        if self._loop.steps.total is not None and not self._session.has_started:
            self._loop.start()
        return Private(self._session.private, self._loop.begin_training)

    def is_window_over(self) -> bool:
        """Return whether `training.window` ends this round. A loop without `batches` asks after each step.

        With several ranks, all call it together, and rank 0's clock decides.
        """
        return self._session.window.is_over()

    def report(self, loss: Any) -> None:
        """Tell the mean loss of this round's training, for the trace, the status and the other members.

        Call it before `step`. A job with DP-SGD ignores it, because it has no noise.
        """
        if self._session.private is None:
            self._session.loss = number_of(loss)
