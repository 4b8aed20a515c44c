"""Labels, added tokens and the adapters' scaling are compared without a line in the script."""

import numpy as np
import pytest
from peft import LoraConfig, get_peft_model
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from torch import nn
from transformers import BertConfig, BertForSequenceClassification, PreTrainedTokenizerFast, Trainer, TrainingArguments
from trio.testing import wait_all_tasks_blocked

import p2pfl
from p2pfl.core.ids import PeerId
from p2pfl.core.terms import PrivacyTerms
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.jobs.training.script.described import change_between
from p2pfl.node.jobs.training.script.messages import Hello
from p2pfl.node.jobs.training.script.same_values import SameValues
from p2pfl.script.digests import digests_of
from p2pfl.script.frameworks import weights_of
from p2pfl.script.model.description import description_of
from tests.models.joining import banks
from tests.node.charter.wires import in_memory
from tests.script.stand_in import Crash, StandIn

LABELS = "the labels in the model's config.id2label have"


def bert(labels="abc", **lora):
    named = {"id2label": dict(enumerate(labels))} if labels else {"num_labels": 3}
    sizes = {"hidden_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 4}
    model = BertForSequenceClassification(BertConfig(vocab_size=8, **sizes, **named))
    return get_peft_model(model, LoraConfig(task_type="SEQ_CLS", r=3, **lora)) if lora else model


def tokenizer_with(*added):
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=Tokenizer(WordLevel({"?": 0}, "?")))
    tokenizer.add_tokens(list(added))
    return tokenizer


def described(model, tokenizer=None, personal="no such part"):
    weights = weights_of(model, ())
    return digests_of(description_of(weights, [key for key in weights.shapes() if personal in key], tokenizer))


@pytest.fixture(scope="module")
def charter(tmp_path_factory):
    return load_charter(banks(tmp_path_factory.mktemp("described"), {"weight": np.zeros(1)})[0] / "charter.toml")


def findings(charter, *descriptions, same=None):
    """Return each member's error, or else its warnings."""

    async def run(network):
        ids = [PeerId(member.peer_id) for member in charter.members]
        members = []
        for identity, description in zip(ids, descriptions, strict=True):
            wire = network.wire(identity, ids)
            wire.identity = identity
            members.append(SameValues(charter, wire, set(ids) - {identity}))
            members[-1].give(digests_of(same), description)
            members[-1].serve(lambda: None)
        for member in members:
            await member.ask_all()
            await wait_all_tasks_blocked()
        return [member.fault() or member.warnings() for member in members]

    return in_memory(run)


@pytest.mark.parametrize(
    ("usual", "other", "difference"),
    [
        (lambda: described(bert("abc")), lambda: described(bert("bac")), f"{LABELS} another order"),
        (
            lambda: described(bert(lora_alpha=6)),
            lambda: described(nn.ModuleDict({"net": bert("cab", lora_alpha=6)})),
            f"{LABELS} another order",
        ),
        (
            lambda: described(bert(), tokenizer_with("<x>", "<y>")),
            lambda: described(bert(), tokenizer_with("<y>", "<x>")),
            "the tokenizer's added tokens have another order",
        ),
        *(
            (
                lambda: described(bert(lora_alpha=6)),
                lambda lora=lora: described(bert(**{"lora_alpha": 6, **lora})),
                "the adapters have another scaling",
            )
            for lora in ({"lora_alpha": 3}, {"use_rslora": True}, {"alpha_pattern": {"value": 1}})
        ),
    ],
)
def test_another_order_or_scaling_ends_that_script(charter, usual, other, difference):
    first, _, last = findings(charter, usual(), usual(), other())
    assert first == [f"{difference} than at bank-2, whose script ends until it is corrected"]
    assert last.startswith(f"{difference} than at bank-0, bank-1; ")
    assert change_between(usual(), other()).startswith(f"{difference} than at the start of this training")


def test_other_names_only_cause_a_warning(charter):
    usual, translated = described(bert("abc")), described(bert("xyz"))
    *_, last = findings(charter, usual, usual, translated)
    assert last == [
        f"{LABELS} other names than at bank-0, bank-1; check that each number means the same at all members"
    ]
    assert change_between(usual, translated) is None


def test_a_member_without_such_values_causes_no_word(charter):
    full = described(bert(lora_alpha=6), tokenizer_with("<x>"))
    assert findings(charter, full, full, described(bert(labels=None))) == [[], [], []]


@pytest.mark.parametrize(
    ("personal", "keys"),
    [
        ("classifier", {"tokens", "token_names", "scaling"}),
        ("bias", {"labels", "label_names", "tokens", "token_names", "scaling"}),
        ("lora_", {"labels", "label_names", "tokens", "token_names"}),
        ("word_embeddings", {"labels", "label_names", "scaling"}),
    ],
)
def test_personal_parts_are_exempt(personal, keys):
    assert described(bert(lora_alpha=6), tokenizer_with("<x>"), personal).keys() == keys


def test_under_dp_no_hash_of_labels_or_tokens_is_sent(charter):
    private = charter.model_copy(update={"privacy": PrivacyTerms(noise=5.0, epsilon=3.0)})
    usual, swapped = (described(bert(names), tokenizer_with(*names)) for names in ("abc", "bac"))
    assert findings(private, usual, usual, swapped) == [[], [], []]


def test_the_values_of_a_full_same_are_still_compared(charter):
    same = dict.fromkeys(map(str, range(64)))
    assert findings(charter, *[described(bert())] * 3, same=same) == [[], [], []]


class Greeted(StandIn):
    def exchange(self, answer, load):
        assert isinstance(answer, Hello)
        self.hello = answer
        raise Crash


@pytest.mark.filterwarnings("ignore:.*pin_memory")
@pytest.mark.parametrize(("same", "is_compared"), [(None, True), ({"seed": 1}, True), ({}, False)])
def test_a_trainer_gives_the_values_unless_same_is_empty(tmp_path, same, is_compared):
    model, tokenizer = bert(lora_alpha=6), tokenizer_with("<x>")
    trainer = Trainer(
        model=model,
        args=TrainingArguments(tmp_path, use_cpu=True, disable_tqdm=True),
        train_dataset=[{"input_ids": [1], "label": 0}],
        processing_class=tokenizer,
        callbacks=[p2pfl.HuggingFaceCallback("bank", same=same)],
    )
    with Greeted(model, 1).as_peer() as peer, pytest.raises(Crash):
        trainer.train()
    assert peer.hello.described == (described(model, tokenizer) if is_compared else {})
