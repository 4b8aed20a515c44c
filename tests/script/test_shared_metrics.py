"""What a script makes of `evaluate=`: the values for the sum, and the metrics from their totals."""

import math
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms.shared import SharedMetric
from p2pfl.node.jobs.training.script.messages import Pooled
from p2pfl.node.jobs.training.script.values import difference, metrics_fault
from p2pfl.script.callbacks import lightning_validation
from p2pfl.script.callbacks.evaluation import plain_metrics
from p2pfl.script.links.local_link import LocalLink
from p2pfl.script.links.ranks.link import RanksLink
from p2pfl.script.links.ranks.meeting import connected_ranks
from p2pfl.script.sharing.metric_kinds import CountedExamples
from p2pfl.script.sharing.returned import Returned
from p2pfl.script.sharing.torch_metrics import read_metric
from tests.script.pooling_peer import Pooling, evaluated
from tests.script.stand_in import joined_by, run_ranks, verify_success

MODEL = nn.Linear(1, 1)
RANDOM = torch.Generator().manual_seed(0)
LABELS = torch.randint(2, (301,), generator=RANDOM)
LOGITS = 1.5 * torch.randn(301, generator=RANDOM) + 2 * LABELS - 1
SITES = (slice(20), slice(20, 90), slice(90, None))
THRESHOLDS = torch.linspace(0, 1, 2049)[1:]
LOSS = {"loss": SharedMetric()}


@pytest.fixture
def tm():
    return pytest.importorskip("torchmetrics")


def updated(metric, rows=slice(None), shift=0):
    metric.update((LOGITS[rows] + shift).sigmoid(), LABELS[rows])
    return metric


def pooled(evaluate):
    others = [evaluated(MODEL, evaluate(rows))[0].values for rows in SITES[1:]]
    answer, metrics = evaluated(MODEL, evaluate(SITES[0]), others)
    assert metrics_fault(answer.shared, answer.shared, answer.values) is None
    return metrics


def test_a_number_becomes_the_mean_over_all_examples():
    metrics = pooled(lambda rows: {"loss": LOGITS[rows].double().mean(), "examples": len(LABELS[rows])})
    assert metrics == {"loss": pytest.approx(LOGITS.double().mean().item(), abs=1e-14)}


@pytest.mark.parametrize("count", [{}, {"examples": 2.5}, {"examples": -1}, {"examples": math.inf}])
def test_a_mean_needs_examples_only_if_it_is_shared(count):
    with pytest.raises(InvalidConfig, match=r"'loss'.*\"examples\""):
        evaluated(MODEL, {"loss": 1} | count)
    answer, metrics = evaluated(MODEL, {"loss": 1} | count, shares=False)
    assert (answer.metrics, answer.values) == ({"loss": 1} | count, {})
    with pytest.raises(KeyError, match="--share-metrics"):
        metrics["loss"]


@pytest.mark.parametrize(
    ("returned", "reason"),
    [
        ({}, "no examples"),
        ({"loss": 0, "examples": 0}, "no examples"),
        ({"loss": math.nan, "examples": 5}, "'loss' is not finite"),
        ({"loss": 1e80, "examples": 5}, "'loss' is too large"),
    ],
)
def test_a_member_cancels_and_sends_no_zeros(returned, reason):
    with pytest.warns(UserWarning, match=reason):
        answer, metrics = evaluated(MODEL, returned)
    assert answer.withheld
    assert answer.values == metrics == {}


def test_a_metric_that_the_job_does_not_list_stays_local(monkeypatch, capsys):
    monkeypatch.setenv("P2PFL_FOLDER", "bank")
    answer, _ = evaluated(MODEL, {"loss": 1, "own": 7, "examples": 2}, shared_metrics=LOSS)
    assert answer.values == {"loss": 2, "examples": 2}
    assert "over all members: loss (mean) 1.000\n" in capsys.readouterr().err


def test_the_count_of_a_callback_is_a_weight_and_serves_the_verdict():
    answer, _ = evaluated(MODEL, plain_metrics({"val_loss": 3, "examples": CountedExamples(2)}))
    assert (answer.metrics, answer.values) == ({"loss": 3, "examples": 2}, {"loss": 6, "examples": 2})


def test_a_job_with_metrics_needs_evaluate():
    with Pooling(MODEL).as_peer(shared_metrics=LOSS), pytest.raises(InvalidConfig, match="add evaluate="):
        p2pfl.join("bank", MODEL).__enter__()


@pytest.mark.filterwarnings("ignore:.*cancels")
def test_metrics_are_shown_only_beside_their_model():
    model = {"weight": np.zeros((1, 1), np.float32), "bias": np.zeros(1, np.float32)}
    results = ({"loss": loss, "examples": 1} for loss in (3, math.nan, 1, math.nan))
    seen = []
    with Pooling(MODEL, 3).as_peer(), p2pfl.join("bank", model, evaluate=lambda _: next(results)) as federation:
        for _ in federation:
            seen.append(federation.metrics)
            for array in model.values():
                array[0] += 1
    assert [*seen, federation.metrics] == [{"loss": 3}, {}, {"loss": 1}, {}]


def test_a_baseline_has_its_own_metrics_in_each_round():
    model = nn.Linear(1, 1)
    results = ({"loss": loss, "examples": 2} for loss in (3, 2, 1))
    seen = []
    with Pooling(model, 2).as_peer(shared_metrics=LOSS) as peer:
        link = LocalLink(peer.terms(), 2)
        link.initial_model = peer.initial_model
        federation = joined_by(link, model, lambda _: next(results))
        for _ in federation:
            seen.append(federation.metrics["loss"])
            model.bias.data += 1
    assert [*seen, federation.metrics["loss"]] == [3, 2, 1]


def test_a_restarted_script_computes_from_totals_unless_its_metric_differs(tm):
    def restarted(metric):
        requests = iter([Pooled(answer.values, 0), None])
        answers = peer.evaluated = []
        peer.exchange = lambda given, _: answers.append(given) or next(requests)
        with p2pfl.join("bank", MODEL, evaluate=lambda _: {"f1": updated(metric, SITES[0])}):
            pass
        return answers[-1].values

    answer, metrics = evaluated(MODEL, {"f1": updated(tm.F1Score("binary"))})
    with Pooling(MODEL).as_peer(shared_metrics=answer.shared) as peer:
        assert restarted(tm.F1Score("binary")) == metrics
        with pytest.raises(InvalidConfig, match="'f1' is BinaryRecall"):
            restarted(tm.Recall("binary"))


def test_objects_give_the_central_result_and_are_reset(tm):
    objects = {"auc": tm.AUROC("binary", thresholds=THRESHOLDS), "mse": tm.MeanSquaredError(), "r2": tm.R2Score()}
    objects |= {"accuracy": tm.Accuracy("binary"), "f1": tm.F1Score("binary"), "matrix": tm.ConfusionMatrix("binary")}
    collection = tm.MetricCollection(objects, prefix="val/")
    central = updated(collection.clone()).compute()
    metrics = pooled(lambda rows: updated(collection, rows))
    for name, value in central.items():
        np.testing.assert_allclose(metrics[name], value, atol=1e-6)
    assert metrics["val/matrix"].dtype == np.int64
    assert metrics["val/accuracy"] == ((LOGITS > 0) == LABELS).sum().item() / 301


def test_the_parts_of_a_result_get_names(tm):
    def evaluate(rows):
        recall = tm.ClasswiseWrapper(tm.Recall("multiclass", num_classes=2, average=None), ["no", "yes"], prefix="")
        recall.update((LOGITS[rows] > 0).long(), LABELS[rows])
        return {"recall": recall, "all": updated(tm.MetricCollection({"roc": tm.ROC("binary", thresholds=5)}), rows)}

    metrics = pooled(evaluate)
    assert metrics["recall/multiclassrecall_yes"] == (LOGITS[LABELS == 1] > 0).double().mean()
    assert metrics["all/roc/1"].shape == (5,)


def test_an_object_without_sums_works_only_locally(tm):
    auc = updated(tm.AUROC("binary"))
    exact = auc.compute()
    assert evaluated(MODEL, {"auc": auc}, shares=False)[0].metrics == {"auc": exact}
    assert not auc.preds
    with pytest.raises(InvalidConfig, match=r"'auc' cannot be shared.*thresholds="):
        evaluated(MODEL, {"auc": updated(auc)})
    for metric in (tm.PearsonCorrCoef(), tm.MinMaxMetric(tm.MeanSquaredError()), 2 * tm.MeanSquaredError()):
        metric.update(LOGITS, LABELS.float())
        with pytest.raises(InvalidConfig, match="'x' cannot be shared"):
            evaluated(MODEL, {"x": metric})


def test_an_object_that_has_seen_nothing_cancels(tm):
    with pytest.warns(UserWarning, match="'f1' has seen no example"):
        assert not evaluated(MODEL, {"f1": tm.F1Score("binary"), "loss": 1, "examples": 9})[0].values
    errors = tm.SumMetric()
    errors.update(0)
    assert evaluated(MODEL, {"errors": errors})[1] == {"errors": 0}


def test_a_matrix_of_1000_classes_is_shared_but_not_monitored(tm):
    def matrix(classes):
        metric = tm.ConfusionMatrix("multiclass", num_classes=classes)
        metric.update(LABELS, LABELS)
        return {"matrix": metric}

    assert evaluated(MODEL, matrix(1000))[1]["matrix"].trace() == 301
    with pytest.raises(InvalidConfig, match=r"'matrix\.confmat' has 2,250,000 numbers"):
        evaluated(MODEL, matrix(1500))
    with pytest.raises(InvalidConfig, match="no single number"):
        evaluated(MODEL, matrix(2), monitor="matrix", monitor_mode="max")


def test_other_settings_differ_but_not_the_last_bit_of_thresholds(tm):
    def fault(*metrics):
        return difference(*(evaluated(MODEL, {"x": updated(each)})[0].shared for each in metrics))

    auc = tm.AUROC("binary", thresholds=THRESHOLDS)
    assert not fault(auc, tm.AUROC("binary", thresholds=THRESHOLDS.nextafter(torch.ones(1)), validate_args=False))
    assert "other thresholds" in fault(auc, tm.AUROC("binary", thresholds=2048))
    assert "hash: none" in fault(tm.F1Score("binary", threshold=0.3), tm.F1Score("binary"))


@pytest.mark.parametrize(("thresholds", "shift"), [(200, -7), (torch.linspace(0.4, 1, 200), 0)])
def test_an_auc_with_unfit_thresholds_warns(tm, thresholds, shift):
    exact = updated(tm.AUROC("binary")).compute()
    with pytest.warns(UserWarning, match="'auc' may be off"):
        _, coarse = evaluated(MODEL, {"auc": updated(tm.AUROC("binary", thresholds=thresholds), shift=shift)})
    advised = tm.AUROC("binary", thresholds=2049)
    advised.update((LOGITS + shift).asinh().sigmoid(), LABELS)
    _, fine = evaluated(MODEL, {"auc": advised})
    assert abs(fine["auc"] - exact) < 0.002 < abs(coarse["auc"] - exact)


def test_a_curve_is_closed_at_both_ends_and_its_states_are_not(tm):
    thresholds = torch.tensor([0.7, 0.5, 0.3])
    objects = {"auc": tm.AUROC, "ap": tm.AveragePrecision, "roc": tm.ROC}
    objects = {name: kind("binary", thresholds=thresholds) for name, kind in objects.items()}
    for metric in objects.values():
        metric.update(LABELS.float(), LABELS)
    with pytest.warns(UserWarning, match="wraps a metric"):
        evaluated(MODEL, {"gini": 2 * objects["auc"].clone() - 1}, shares=False)
    answer, metrics = evaluated(MODEL, objects)
    assert answer.metrics == {"auc": 1, "ap": 1}
    assert (metrics["auc"], metrics["roc/0"].tolist()) == (1, [0, 0, 0, 0, 1])
    assert answer.values["auc.confmat"].shape == (3, 2, 2)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("BinaryAUROC", {"max_fpr": 0.2}),
        ("BinaryAveragePrecision", {}),
        ("BinaryEER", {}),
        ("BinaryLogAUC", {}),
        ("BinarySensitivityAtSpecificity", {"min_specificity": 0.9}),
        ("MultilabelAUROC", {"num_labels": 7}),
        ("MultilabelAveragePrecision", {"num_labels": 7, "average": "micro"}),
    ],
)
def test_a_binned_metric_is_near_the_exact_one_or_doubted(tm, kind, options):
    def metric(thresholds):
        made = getattr(tm.classification, kind)(thresholds=thresholds, **options)
        made.update(LOGITS.sigmoid().reshape(-1, 7), LABELS.reshape(-1, 7))
        return made

    exact = np.ravel(metric(None).compute())[0]
    for thresholds in (3, 10, 30, 100, 3000):
        returned = Returned({"x": metric(thresholds)}, None)
        assert returned.doubts() or abs(next(iter(returned.local.values())) - exact) <= 0.01
    assert not returned.doubts()


def test_the_bound_of_an_average_precision_covers_equal_scores(tm):
    repeats = torch.tensor([70, 15, 30, 7])
    scores, labels = (torch.tensor(each).repeat_interleave(repeats) for each in ([0.95, 0.75, 0.56, 0.54], [1, 0] * 2))
    exact, binned = (tm.AveragePrecision("binary", thresholds=each) for each in (None, 11))
    assert exact(scores, labels) - binned(scores, labels) > 0.01
    assert Returned({"x": binned}, None).doubts()


def test_an_auc_of_one_class_warns(tm):
    with pytest.warns(UserWarning, match="'auc' is undefined"):
        evaluated(MODEL, {"auc": updated(tm.AUROC("binary", thresholds=9), LABELS == 0)}, shares=False)


def curve_of(evaluate, in_round=lambda: None):
    model = nn.Linear(1, 1)
    with (
        Pooling(model, 2, shares=False).as_peer() as peer,
        p2pfl.join("bank", model, evaluate=evaluate, better={"validation": "max"}) as federation,
    ):
        for _ in federation:
            in_round()
            model.bias.data += 1
    return [each.metrics for each in peer.evaluated]


def test_coarse_bins_warn_in_any_round_but_before_training(tm):
    def train(*shifts):
        metrics = (updated(tm.AUROC("binary", thresholds=200), shift=shift) for shift in shifts)
        curve_of(lambda _: {"auc": next(metrics)})

    train(-7, 0, 0)
    with pytest.warns(UserWarning, match="'auc' may be off"):
        train(0, -7, 0)


def test_only_the_evaluated_model_counts_but_a_metric_of_training_is_kept(tm):
    def in_round():
        validation.update(100)
        training.update(7)

    def evaluate(_):
        calls.append(validation(1))
        return {"validation": validation, "training": training}

    validation, training, calls = tm.MeanMetric(), tm.MeanMetric(), []
    in_round()
    assert curve_of(evaluate, in_round) == [{"validation": 1, "training": 7}] * 3
    assert len(calls) == 4


def test_one_metric_of_a_collection_covers_one_round(tm):
    def evaluate(_):
        collection.update(next(predictions), LABELS)
        return {"f1": collection["f1"]}

    collection = tm.MetricCollection({"accuracy": tm.Accuracy("binary"), "f1": tm.F1Score("binary")})
    predictions = iter([1 - LABELS, LABELS, 1 - LABELS])
    assert curve_of(evaluate) == [{"f1": 0}, {"f1": 1}, {"f1": 0}]


def test_a_state_without_data_is_no_obstacle(tm):
    def evaluate(rows, reduction="mean"):
        variation = tm.image.TotalVariation(reduction)
        variation.update(LOGITS[rows, None, None, None] * torch.eye(2))
        return {"psnr": updated(tm.image.PeakSignalNoiseRatio(2.0), rows), "variation": variation}

    assert pooled(evaluate) == pytest.approx(
        {name: each.compute().item() for name, each in evaluate(slice(301)).items()}
    )
    with pytest.raises(InvalidConfig, match="'variation' cannot be shared"):
        evaluated(MODEL, evaluate(SITES[0], "none"))


def test_arguments_that_are_no_attributes_change_the_hash(tm):
    for kind, *settings in [
        (tm.text.SacreBLEUScore, {}, {"tokenize": "char"}, {"lowercase": True}),
        (tm.text.TranslationEditRate, {}, {"normalize": True}),
        (tm.image.SpatialCorrelationCoefficient, {}, {"window_size": 4}),
        (tm.image.PeakSignalNoiseRatio, {"data_range": 1}, {"data_range": 255}),
    ]:
        assert len({read_metric(kind(**each)).settings for each in settings}) == len(settings)


@pytest.mark.filterwarnings("ignore:(?!p2pfl)")
def test_lightning_finds_the_states_of_a_result_after_its_reset(tm):
    def end_epoch():
        results = {name: metric.compute() for name, metric in module.items()}
        results["percent"] *= 100
        for metric in module.values():
            metric.reset()
        logged.update(results.pop("classes"), **results)
        for name, value in logged.items():
            module.log(name, value)

    classes = tm.ClasswiseWrapper(tm.Recall("multiclass", num_classes=2, average=None), prefix="recall")
    classes.update((LOGITS > 0).long(), LABELS)
    module = nn.ModuleDict({name: updated(tm.F1Score("binary")) for name in ("f1", "percent")} | {"classes": classes})
    module.log = mock.Mock()
    logged = {}
    loop = mock.Mock(_results={}, _on_evaluation_epoch_end=end_epoch)
    with mock.patch.object(lightning_validation, "import_module"):
        sources = lightning_validation._Sources(loop, module)
    with sources.watching():
        loop._on_evaluation_epoch_end()
    returned = {name: sources.metric(name, value) for name, value in logged.items()} | {"examples": 301}
    answer, metrics = evaluated(MODEL, returned)
    assert [name for name, metric in answer.shared.items() if metric.is_mean] == ["percent"]
    assert metrics == pytest.approx({name: value.item() for name, value in logged.items()})
    of_older_job = {"f1": SharedMetric()}
    assert evaluated(MODEL, returned, shared_metrics=of_older_job)[0].shared == of_older_job


def at_ranks(*results):
    store = dist.HashStore()

    def metrics_at(rank):
        with connected_ranks(store, rank, len(results)) as group:
            link = RanksLink(group, None if rank else peer)
            federation = joined_by(link, nn.Linear(1, 1), lambda _: results[rank])
            list(federation)
            return federation.metrics

    with Pooling(MODEL).as_peer() as peer, ThreadPoolExecutor(len(results)) as pool:
        return list(pool.map(metrics_at, range(len(results))))


def test_ranks_are_added():
    parts = [{"loss": math.nan, "examples": 0}, {"loss": 1, "examples": 3}, {"loss": 5, "examples": 1}, {}]
    assert at_ranks(*parts) == [{"loss": 2}] * 4
    with pytest.warns(UserWarning, match="count several times"):
        at_ranks(parts[1], parts[1])
    with pytest.warns(UserWarning, match="cancels"):
        assert at_ranks(parts[1], {"examples": 2}) == [{}] * 2


def study_at_rank(rank):
    import torchmetrics as tm

    rows = slice(rank, None, 2)
    with Pooling(MODEL).as_peer():
        assert p2pfl.secure_sum({"count": 301}, folder="bank") == {"count": 903}
    _, metrics = evaluated(MODEL, {"matrix": updated(tm.ConfusionMatrix("binary"), rows)})
    assert metrics["matrix"].sum() == 301
    exact = updated(tm.AUROC("binary", sync_on_compute=False)).compute()
    for returned in ({"auc": updated(tm.AUROC("binary"), rows)}, {} if rank else {"auc": updated(tm.AUROC("binary"))}):
        answer, _ = evaluated(MODEL, returned, shares=False)
        assert rank or answer.metrics == {"auc": exact}


@pytest.mark.long
def test_ranks_in_processes_sum_and_evaluate(tm, tmp_path):
    verify_success(run_ranks(tmp_path, 2, study_at_rank))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:(?!p2pfl)")
@pytest.mark.parametrize("rounds", [0, 2])
def test_lightning_shares_the_sums_behind_its_logs(tm, rounds):
    lightning = pytest.importorskip("lightning.pytorch")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.ones(1))
            self.f1 = tm.F1Score("binary")
            self.late = tm.MetricCollection({"auc": tm.AUROC("binary", thresholds=THRESHOLDS)}, prefix="val_")

        def training_step(self, _):
            return self.weight.sum()

        def validation_step(self, rows, _, dataloader_idx=0):
            updated(self.late, rows)
            self.log_dict({"val_loss": LOGITS[rows].mean(), "val_f1": updated(self.f1, rows)})
            self.log("val_cases", LABELS[rows].float().sum(), reduce_fx="sum")

        def on_validation_epoch_end(self):
            self.log_dict(self.late.compute())
            self.late.reset()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def fit(sites, others=()):
        callback = p2pfl.LightningCallback("bank")
        trainer = lightning.Trainer(max_epochs=2, logger=False, enable_checkpointing=False, callbacks=[callback])
        with Pooling(Module(), rounds, others).as_peer(patience=9) as peer:
            trainer.fit(Module(), DataLoader([0]), [DataLoader(range(301)[rows], 32) for rows in sites])
        return peer.evaluated[-1].values, callback.metrics

    _, metrics = fit(SITES[:1], [fit([rows])[0] for rows in SITES[1:]])
    central = {"f1": updated(Module().f1).compute(), "auc": updated(Module().late).compute()["val_auc"]}
    central |= {"loss": LOGITS.mean(), "cases": LABELS.sum()}
    assert metrics == pytest.approx({name: value.item() for name, value in central.items()}, abs=1e-6)
    _, metrics = fit(SITES[:2], [fit(SITES[1:])[0]])
    assert metrics["loss/dataloader_idx_0"] == pytest.approx(LOGITS[:90].mean().item(), abs=1e-6)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:(?!p2pfl)")
@pytest.mark.parametrize("rounds", [0, 2])
def test_hugging_face_weights_each_dataset_by_its_examples(tmp_path, rounds):
    transformers = pytest.importorskip("transformers")

    class Model(nn.Linear):
        def forward(self, labels):
            return {"loss": self.bias.sum() if self.training else labels.mean(), "outputs": labels}

    def rows(count, loss):
        return [{"labels": float(loss)}] * count

    def train(dataset, others=()):
        callback = p2pfl.HuggingFaceCallback("bank")
        data = {"train_dataset": rows(2, 0), "eval_dataset": dataset}
        arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True)
        with Pooling(MODEL, rounds, others).as_peer(patience=9) as peer:
            transformers.Trainer(Model(1, 1), arguments, callbacks=[callback], **data).train()
        return peer.evaluated[-1].values, callback.metrics

    assert train(rows(9, 1), [train(rows(3, 5))[0]])[1] == {"loss": 2}
    other, _ = train({"a": rows(3, 5), "a_b": rows(9, 5)})
    assert train({"a": rows(9, 1), "a_b": rows(3, 1)}, [other])[1] == {"a_loss": 2, "a_b_loss": 4}
