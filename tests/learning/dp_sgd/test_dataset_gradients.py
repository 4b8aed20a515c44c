"""DP-SGD for a script's model, dataset and loss: right gradients, and the bound on one row's influence."""

import math
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import DataLoader, Subset, TensorDataset

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.learning.dp_sgd import batch_width, example_gradients
from p2pfl.learning.dp_sgd.clipped_sum import MAX_PLACES, ClippedSum
from p2pfl.learning.dp_sgd.dataset_gradients import count_units
from p2pfl.learning.dp_sgd.noisy_sum import CLIP_UNITS
from p2pfl.learning.dp_sgd.range_checks import RangeChecks
from tests.lab.other_device import OtherDevice
from tests.learning.dp_sgd.sums import ROWS, X, Y, by_hand, clipped_sum, engine

TEXTS = [{"ids": [1 + n % 4, 0, 3, 2][: 2 + n % 3], "label": n % 3, "text": "left out"} for n in range(12)]


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


@pytest.fixture(params=[1, 5], ids=["alone", "vmap"])
def width(request, monkeypatch):
    monkeypatch.setattr(example_gradients, "batch_width", lambda *_: request.param)
    monkeypatch.setattr(example_gradients, "takes_other_lengths", lambda *_: False)


def cnn():
    layers = nn.Unflatten(1, (1, 4, 4)), nn.Conv2d(1, 24, 3), nn.GroupNorm(2, 24), nn.Flatten(), nn.Linear(96, 3)
    return nn.Sequential(*layers)


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(5, 4, padding_idx=0), nn.Linear(4, 5)
        self.head.weight = self.embedding.weight

    def forward(self, ids):
        return self.head(self.embedding(ids).mean(1))


class Recurrent(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.cells = kind(4, 3, batch_first=True)

    def forward(self, inputs):
        return self.cells(inputs.view(-1, 4, 4))[0][:, -1]


class Own(nn.Linear):
    """Passes its inputs through `before(self, inputs)`."""

    def __init__(self, before):
        super().__init__(16, 3)
        self.before = before
        self.register_buffer("seen", torch.zeros(16))

    def forward(self, inputs):
        return super().forward(self.before(self, inputs))


MODELS = {
    "cnn": cnn,
    "frozen": lambda: nn.Sequential(nn.Linear(16, 8).requires_grad_(False), nn.Linear(8, 3)),
    "one layer twice": lambda: nn.Sequential(*[nn.Linear(16, 16)] * 2),
    "lstm": lambda: Recurrent(nn.LSTM),
    "gru": lambda: Recurrent(nn.GRU),
    "branches": lambda: Own(lambda _, inputs: inputs if inputs.sum() > 0 else -inputs),
}


@pytest.mark.parametrize("make", MODELS.values(), ids=MODELS)
def test_the_sum_is_that_of_plain_autograd(make):
    model = make()
    assert clipped_sum(engine(model)) == by_hand(model, (cross_entropy(model(x[None]), y[None]) for x, y in ROWS))


def test_dicts_of_unequal_lengths_train_tied_embeddings(width):
    model = Tied()
    losses = (cross_entropy(model(torch.tensor([row["ids"]])), torch.tensor([row["label"]])) for row in TEXTS)
    assert clipped_sum(engine(model, TEXTS)) == by_hand(model, losses)


@pytest.mark.parametrize(
    "dataset",
    [
        TensorDataset(X, Y),
        Subset(TensorDataset(X.flip(0), Y.flip(0)), range(11, -1, -1)),
        [(x.double().numpy(), int(y)) for x, y in ROWS],
        [[x.tolist(), int(y)] for x, y in ROWS],
        [{"input": x, "labels": y} for x, y in ROWS],
    ],
)
def test_all_forms_of_a_dataset_give_one_sum(dataset):
    model = nn.Linear(16, 3)
    assert np.array_equal(clipped_sum(engine(model, dataset), range(7)), clipped_sum(engine(model), range(7)))


def test_a_row_without_a_target_is_its_own_and_a_loss_may_read_the_parameters(width):
    model = nn.Linear(16, 16)

    def loss(outputs, targets):
        return mse_loss(outputs, targets) + model.weight.square().sum()

    assert clipped_sum(engine(model, X, loss)) == by_hand(model, (loss(model(x), x) for x in X))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:fan_in_fan_out", "ignore:`gradient_checkpointing_enable`")
@pytest.mark.parametrize("kind", ["classes", "text", "checkpointing"])
def test_lora_on_a_frozen_transformer(kind):
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
    rows = [{"input_ids": row["ids"], "attention_mask": [int(each != 2) for each in row["ids"]]} for row in TEXTS]
    if kind == "classes":
        config = transformers.DistilBertConfig(dim=8, hidden_dim=8, n_layers=1, n_heads=2, vocab_size=5)
        base, layer = transformers.DistilBertForSequenceClassification(config), "v_lin"
    else:
        sizes = {"n_embd": 8, "n_layer": 1, "n_head": 2, "vocab_size": 5}
        config = transformers.GPT2Config(**sizes, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0)
        base, layer = transformers.GPT2LMHeadModel(config), "c_attn"
    if kind == "checkpointing":
        base.gradient_checkpointing_enable()
    rows = [row | {"labels": 1 if kind == "classes" else row["input_ids"]} for row in rows]
    model = peft.get_peft_model(base, peft.LoraConfig(target_modules=[layer], init_lora_weights=False))
    private = engine(model.train(kind != "classes"), rows, None, public_shapes=True)
    losses = (model(**{key: torch.tensor([value]) for key, value in row.items()}).loss for row in rows)
    assert clipped_sum(private) == by_hand(model, losses)
    assert (min(private.clipped._widths.values()) > 1) == (kind != "checkpointing")
    assert not transformers.utils.import_utils.is_tracing()
    private.step()
    assert all((each.grad is not None) == ("lora" in name) for name, each in model.named_parameters())
    assert not private.take_note()


def test_a_frozen_batch_norm_keeps_its_statistics_even_after_train(width):
    model = nn.Sequential(nn.BatchNorm1d(16).requires_grad_(False).eval(), nn.Linear(16, 3))
    expected = by_hand(model, (cross_entropy(model(x[None]), y[None]) for x, y in ROWS))
    private = engine(model)
    model.train()
    assert clipped_sum(private) == expected
    assert model[0].training
    assert not model[0].running_mean.any()


@pytest.mark.parametrize("rows", [TEXTS, TEXTS[:1] * 11 + [TEXTS[0] | {"label": 1}]], ids=["unpadded", "padded"])
def test_rows_that_may_be_unpadded_are_computed_alone_and_class_weights_are_warned_of(rows):
    private = engine(Tied(), rows, nn.CrossEntropyLoss(torch.tensor([20.0, 1, 1, 1, 1])))
    private.step()
    assert set(private.clipped._widths.values()) == {1}
    assert "class weights" in private.take_note()


def test_with_public_shapes_rows_are_batched_and_an_odd_one_adds_only_its_own_gradient():
    model = Tied()
    rows = [{"ids": [1, 2, 3, 4, 1], "label": 1}, *(row | {"ids": row["ids"][:2]} for row in TEXTS[1:])]
    private = engine(model, rows, public_shapes=True)
    whole = clipped_sum(private)
    assert min(private.clipped._widths.values()) > 1
    assert whole == pytest.approx(clipped_sum(engine(model, rows)), abs=1e-4)
    without = clipped_sum(engine(model, rows, public_shapes=True), range(1, 12))
    assert np.array_equal(whole, without + clipped_sum(private, [0]))
    assert not private.take_note()


def test_public_shapes_of_unpadded_rows_get_a_note():
    private = engine(Tied(), [{"ids": [1] * length, "label": 1} for length in range(1, 7)], public_shapes=True)
    private.step()
    assert "pad all rows" in private.take_note()


class Asserting(OtherDevice):
    """Notes the operations that fail on the device. After one of them, CUDA would be unusable."""

    failed = ()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        try:
            return super().__torch_dispatch__(func, types, args, kwargs)
        except IndexError, RuntimeError:
            if args[0].is_meta:
                self.failed += (func,)
            raise


@pytest.mark.parametrize(
    ("token", "label", "loss"),
    [
        (5, 0, cross_entropy),
        (1, 5, nn.CrossEntropyLoss()),
        (1, -1, nn.NLLLoss()),
        (1, 5, lambda outputs, targets: outputs[0][targets]),
        (1, 2, lambda outputs, targets: nn.BCELoss()(outputs[:, 0].sigmoid(), targets.float())),
    ],
)
def test_a_value_out_of_range_reaches_no_kernel_of_a_device(token, label, loss, width):
    model = nn.Sequential(nn.Embedding(5, 5), nn.Flatten())
    rows = [([token], label), ([4], 1), ([0], 0)]
    expected = clipped_sum(engine(model, rows, loss), [1, 2])
    with Asserting() as device:
        private = engine(model.to("meta"), rows, loss)
        assert clipped_sum(private, range(3)) == pytest.approx(expected, abs=1e-5)
    assert not device.failed


@pytest.mark.parametrize("label", [-1, 4])
@pytest.mark.parametrize(
    "use",
    [
        lambda outputs, targets: outputs.index_fill(1, targets, 0),
        lambda outputs, targets: outputs * nn.functional.embedding(targets, outputs.T),
    ],
    ids=["index_fill", "embedding"],
)
def test_an_index_beyond_a_rows_own_values_reaches_no_other_row(use, label, monkeypatch):
    monkeypatch.setattr(example_gradients, "batch_width", lambda *_: 3)
    monkeypatch.setattr(example_gradients.ExampleGradients, "_draw_places", lambda _, indices, __: indices)
    rows = TensorDataset(X[:3], torch.tensor([1, label, 1]))
    private = engine(nn.Linear(16, 3), rows, lambda *pair: use(*pair).square().sum())
    whole, others, outlier = (private.clipped.sum(torch.tensor(each)) for each in ([0, 1, 2], [0, 2], [1]))
    assert others.any()
    assert (whole == others + outlier).all()


def test_the_checks_of_ranges_allow_vmap_and_ignored_labels():
    with RangeChecks():
        losses = torch.func.vmap(nn.CrossEntropyLoss(ignore_index=99))(
            torch.zeros(3, 2, 2), torch.tensor([[1, 99]] * 3)
        )
    assert losses.tolist() == pytest.approx([math.log(2)] * 3)


def test_large_activations_make_batches_narrow_also_in_frozen_layers(monkeypatch):
    monkeypatch.setattr(batch_width, "MAX_VALUES", 10_000)
    widths = []
    for hidden in (4, 6000):
        frozen = nn.Sequential(nn.Linear(16, hidden), nn.Linear(hidden, 3)).requires_grad_(False)
        private = engine(nn.Sequential(frozen, nn.Linear(3, 3)))
        private.step()
        widths += private.clipped._widths.values()
    assert widths[0] > widths[1] == 1


# One row's influence


def remembering(layer, inputs):
    last, layer.last = getattr(layer, "last", 0), inputs.detach()
    return inputs + last


def weighted(outputs, targets):
    return cross_entropy(outputs, targets, torch.tensor([200.0, 1.0, 1.0]))


def centering(rows):
    inputs, targets = torch.utils.data.default_collate(rows)
    return inputs - inputs.mean(), targets


MIXING = {
    "class weights": lambda: engine(cnn(), loss=weighted),
    "tied weights": lambda: engine(Tied(), TEXTS),
    "the batch's mean": lambda: engine(Own(lambda _, inputs: inputs + 100 * inputs.mean(0))),
    "an attribute": lambda: engine(Own(remembering), is_verified=True),
    "a buffer's data": lambda: engine(
        Own(lambda layer, inputs: inputs + layer.seen.data.add_(inputs[0])), is_verified=True
    ),
    "collate": lambda: engine(cnn(), collate=centering),
}


@pytest.mark.parametrize("make", MIXING.values(), ids=MIXING)
def test_one_row_more_adds_exactly_its_own_clipped_gradient(make, width):
    private = make()
    alone = clipped_sum(private, [0])
    assert 0 < np.linalg.norm(alone) <= 1
    assert np.array_equal(clipped_sum(private), clipped_sum(private, range(1, 12)) + alone)


@pytest.mark.parametrize("size", [1, 255, 256, 1000])
@pytest.mark.parametrize("clip", [1e-9, 1.0, 1e9])
def test_no_rounding_takes_a_gradient_beyond_the_clip_and_no_full_batch_overflows(size, clip):
    for value in 1 + torch.rand(8):
        total = ClippedSum([torch.zeros(size)], clip)
        total.add([(value * clip).expand(MAX_PLACES, size)], torch.zeros(MAX_PLACES), list(range(MAX_PLACES)))
        assert 0.9999 < np.linalg.norm(total.total().numpy() / MAX_PLACES / CLIP_UNITS) <= 1


def test_single_rows_give_the_integers_of_a_batch_and_overflow_nothing():
    gradients = torch.randn(2, 70_000)
    alone, together = (ClippedSum([gradients[0]], 1.0) for _ in range(2))
    alone.add([gradients[:1]], torch.zeros(1), [0])
    together.add([gradients], torch.zeros(2), [0])
    assert np.array_equal(alone.total(), together.total())
    many = ClippedSum([torch.zeros(1)], 1.0)
    for _ in range(600):
        many.add([torch.ones(1, 1)], torch.zeros(1), [0])
    assert 599.9 < int(many.total()[0]) / CLIP_UNITS <= 600


@pytest.mark.parametrize("row", [(X[0] * math.nan, Y[0]), (X[0], Y[0] + 7), (X[0, :5], Y[0]), (object(), 0), None])
def test_a_failing_row_counts_as_zero_and_changes_no_other(row, width):
    model = cnn()
    private = engine(model, [row, *ROWS[1:]])
    assert np.array_equal(clipped_sum(private), clipped_sum(engine(model), range(1, 12)))
    assert private.take_note().startswith("some training examples add nothing")


@pytest.mark.skipif(not torch.backends.mkldnn.is_available(), reason="needs a tensor without torch.stack")
def test_a_row_that_cannot_be_stacked_ends_no_step():
    rows = [(X[:1].to_mkldnn(), Y[:1]), (X[1:2], Y[1:2])]
    private = engine(cnn(), rows, collate=lambda batch: batch[0])
    assert np.array_equal(clipped_sum(private, [0, 1]), clipped_sum(private, [1]))


def test_a_person_adds_one_clip_whatever_its_rows():
    model, persons = nn.Linear(16, 3), list(torch.zeros(40))
    rows = [(100 * X[0], model(100 * X[0]).argmin())] * 40
    engine(model, rows, persons=persons).step()
    assert float(model.weight.grad.norm()) * 12 == pytest.approx(1, abs=0.07)
    assert (count_units(rows, persons), count_units(rows, ["a", "b"] * 20), count_units(rows)) == (1, 2, 40)


def test_a_row_without_an_id_is_left_out_and_ends_no_training():
    private = engine(cnn(), ROWS[:4], persons=["n/a", "a", None, "b"])
    assert private._units.rows(np.ones(2, bool)).tolist() == [1, 3]
    assert "are left out" in private.take_note()


def test_the_exact_number_of_rows_changes_neither_rate_nor_divisor():
    engines = [engine(cnn(), ROWS[:1] * rows, rate=0.25) for rows in (0, 256, 257)]
    assert {(each.rate, each.divisor) for each in engines} == {(0.25, 12)}


def test_seeds_give_neither_noise_nor_augmentation_and_a_step_leaves_the_generators_as_they_were():
    def draws():
        return random.random(), np.random.rand(), float(torch.rand((), dtype=torch.float64))  # noqa: S311

    def run(rows):
        def augment(items):
            within.extend(draws())
            return centering(items)

        for set_seed in (random.seed, np.random.seed, torch.manual_seed):
            set_seed(0)
        model = nn.Sequential(nn.Dropout(), nn.Linear(16, 3))
        engine(model, ROWS[:rows], collate=augment).step()
        return model[1].bias.grad.tolist(), draws()

    within = []
    gradients, afterwards = zip(*map(run, (0, 0, 2, 5)), strict=True)
    assert gradients[0] != gradients[1]
    assert len(set(afterwards)) == 1
    assert len(set(within)) == len(within) > 20


def test_each_row_has_its_own_dropout(width):
    model = nn.Sequential(nn.Dropout(), nn.Linear(64, 1, bias=False))
    assert len(set(clipped_sum(engine(model, torch.ones(12, 64), lambda outputs, _: outputs), range(5)))) > 2


# What is refused, or warned of


def test_the_rounding_of_bfloat16_is_not_taken_for_class_weights():
    model, rows = nn.Linear(16, 3).bfloat16(), TensorDataset(X.bfloat16(), Y)
    assert not engine(model, rows).take_note()
    assert "no plain mean" in engine(model, rows, lambda outputs, y: weighted(outputs.float(), y)).take_note()


def test_class_weights_that_cancel_are_warned_of_and_the_modes_stay():
    model = cnn()
    model[1].eval()
    assert engine(model, loss=weighted).take_note().startswith("loss= gets one example at a time")
    assert [layer.training for layer in model] == [True, False, True, True, True]


@pytest.mark.parametrize(
    ("loss", "reason"),
    [
        (lambda outputs, _: outputs.logits, "raised AttributeError"),
        (lambda outputs, _: outputs, "one number"),
        (lambda outputs, _: outputs.sum().detach(), "does not require grad"),
        (None, "give loss="),
    ],
)
def test_a_broken_loss_is_refused_before_any_step(loss, reason):
    with pytest.raises(RoundFailed, match=reason):
        engine(cnn(), loss=loss).step()


@pytest.mark.parametrize("row", [(X[0], 7), (X[0] * math.nan, 0), (object(), 0)])
def test_training_on_noise_alone_is_warned_of(row):
    private = engine(nn.Linear(16, 3), [row] * 8)
    private.step()
    assert "trains on noise alone" in private.take_note()


def test_a_replaced_buffer_is_put_back_and_warned_of(width):
    model = Own(lambda layer, inputs: setattr(layer, "seen", inputs[0]) or inputs)
    private = engine(model)
    private.step()
    assert not model.seen.any()
    assert private.take_note().startswith("the model or the loss changes model.seen")


def test_what_isolation_would_silently_drop_is_refused():
    model = cnn()
    weight = model[1].weight
    with pytest.raises(RoundFailed, match="list or variable"):
        engine(model, loss=lambda outputs, _: outputs.sum() + weight.sum()).step()
    with pytest.raises(RoundFailed, match="seen changes in-place"):
        engine(Own(lambda layer, inputs: inputs + layer.seen.add_(1))).step()
    private = engine(model)
    weight.requires_grad_(False)
    with pytest.raises(RoundFailed, match="frozen, unfrozen or replaced"):
        private.step()


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ({"dataset": DataLoader(ROWS)}, "a DataLoader does not allow"),
        ({"dataset": (X, Y)}, "a tuple does not allow"),
        ({"persons": [1, 2]}, "one id for each row"),
        ({"persons": [math.nan] * 12}, "is missing"),
        ({"loss": nn.CrossEntropyLoss}, "must be a function"),
        ({"model": nn.Linear(16, 3).requires_grad_(False)}, "are frozen"),
        ({"model": nn.Sequential(*map(nn.BatchNorm1d, [3] * 7))}, "0, 1, 2, 3, 4 and 2 more: .* nn.GroupNorm"),
    ],
)
def test_wrong_arguments_are_refused(arguments, reason):
    with pytest.raises(InvalidConfig, match=reason):
        engine(**{"model": cnn()} | arguments)
