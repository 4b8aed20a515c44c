"""Values that a kernel does not check, or only by an assertion, never reach it."""

import pytest
import torch
from torch import nn
from torch.nn import functional

from p2pfl.learning.dp_sgd.isolated_model import IsolatedModel, without_traces
from p2pfl.learning.dp_sgd.range_checks import OUT_OF_RANGE, RangeChecks, checks_on_device

CLASSES = 4
PADDING = -100


def transcript_loss(scores, labels):
    return functional.ctc_loss(scores.log_softmax(2).transpose(0, 1), labels, torch.tensor([5]), (labels >= 0).sum(1))


def test_a_transcript_with_a_label_out_of_range_fails_on_a_cpu_and_a_padded_one_keeps_its_gradient():
    layer = nn.Linear(3, CLASSES)
    model = IsolatedModel(layer, [layer.weight], transcript_loss)
    frames, padded, wrong = torch.randn(1, 5, 3), torch.tensor([[1, 3, PADDING]]), torch.tensor([[1, CLASSES]])
    (plain,) = torch.autograd.grad(transcript_loss(layer(frames), padded), layer.weight)
    (gradient,), _, _ = model.gradient((frames, padded))
    assert gradient[0].equal(plain)
    with pytest.raises(IndexError, match=OUT_OF_RANGE):
        model.gradient((frames, wrong))
    with without_traces(layer), torch.inference_mode(), pytest.raises(IndexError, match=OUT_OF_RANGE):
        transcript_loss(layer(frames), wrong)


@pytest.mark.parametrize(
    ("use", "valid", "invalid"),
    [
        (lambda mask: torch.zeros(2, 2).masked_scatter(mask, torch.ones(3)), [True, False], [True, True]),
        (lambda repeats: torch.arange(2).repeat_interleave(repeats, output_size=3), [1, 2], [2, 2]),
        (lambda repeats: torch.arange(2).repeat_interleave(repeats, output_size=3), [0, 3], [-1, 4]),
        (lambda indices: functional.max_unpool1d(torch.ones(1, 2), indices, 2), [[0, 3]], [[0, 4]]),
    ],
    ids=["more places than values", "another number of repeats", "negative repeats", "unpooling"],
)
def test_what_trips_an_assertion_on_cuda_is_refused_before_the_kernel(use, valid, invalid):
    plain = use(torch.tensor(valid))
    with RangeChecks():
        assert use(torch.tensor(valid)).equal(plain)
        with pytest.raises(IndexError, match=OUT_OF_RANGE):
            use(torch.tensor(invalid))


def test_a_function_that_is_compiled_as_a_whole_graph_works_and_is_checked():
    lookup = torch.compile(lambda indices: torch.arange(3)[indices], backend="eager", fullgraph=True)
    with checks_on_device():
        assert lookup(torch.tensor([2])) == 2
        with pytest.raises(IndexError, match=OUT_OF_RANGE):
            lookup(torch.tensor([3]))
