"""Notes how a model of transformers or PEFT saves itself, so that `p2pfl export` can write such a folder.

Each member takes this from its own script. So no tokenizer or path leaves a site, and nobody loads another member's
configuration.
"""

import copy
import weakref
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from p2pfl.learning.starting_point import carried_in
from p2pfl.node.disk.script_notes import Pretrained
from p2pfl.script.model.leaves import is_instance, is_torch_model

_REPEATABLE = (True, False, "gaussian", "orthogonal", "eva", "pissa", "olora")
"""The values of `init_lora_weights` that leave the base alone, or change it in the same way at each load."""


def pretrained_of(
    model: Any, name_of_key: Mapping[str, str], tokenizer: Any, hashed: Collection[str] = ()
) -> Pretrained | None:
    """Return None for another model, or one whose saved tensors are not its own, as under prompt tuning.

    Args:
        model: the script's model.
        name_of_key: for each key of its `state_dict`, the name in the job's model.
        tokenizer: a trainer's tokenizer or processor, if it has one.
        hashed: the names of the tensors that the job has by hash.
    """
    if not is_torch_model(model):
        return None
    from p2pfl.learning.loading.weights import unwrapped  # noqa: PLC0415 - imports torch
    from p2pfl.learning.tensors.raw_torch import hash_of_tensor  # noqa: PLC0415

    model = unwrapped(model)
    is_peft = is_instance(model, "peft.peft_model", "PeftModel")
    if not (is_peft or _is_plain_transformer(model)):
        return None
    # These libraries refuse much that can still be trained, such as a contradictory configuration of generation.
    with suppress(Exception), TemporaryDirectory(prefix="p2pfl-") as folder:
        state = model.state_dict(keep_vars=True)
        name_of_tensor = {id(state[key]): name for key, name in name_of_key.items()}  # A job may lack a tied key.
        name_of_key = {key: name_of_key.get(key) or name_of_tensor[id(each)] for key, each in state.items()}
        keys = (_save_adapter if is_peft else _save_transformer)(model, list(name_of_key), folder)
        if hasattr(tokenizer, "save_pretrained"):
            tokenizer.save_pretrained(folder)
        names = {saved: name_of_key[key] for saved, key in keys.items()}
        files = carried_in(Path(folder))
        if not is_peft:
            return Pretrained(files, "model.safetensors", names)
        taken = set(keys.values())
        base = {
            key: (name, str(state[key].dtype).removeprefix("torch."), hash_of_tensor(state[key]))
            for key, name in name_of_key.items()
            if key not in taken and name not in hashed and _is_plain_weight(key, state[key])
        }
        return Pretrained(files, "adapter_model.safetensors", names, base)
    return None


def following_configuration(model: Any, note: Pretrained, store: Callable[[Pretrained], None]) -> Callable[[], None]:
    """Return a function that stores the note again if the script has changed the configuration, such as `id2label`.

    It does not keep the model alive. A change that gives other tensors than the job's is passed over.
    """
    from p2pfl.learning.loading.weights import unwrapped  # noqa: PLC0415 - imports torch

    if note.weights != "model.safetensors":  # An adapter's folder has no configuration of the model.
        return lambda: None
    configuration = _Configuration(unwrapped(model))
    shapes = configuration.shapes()

    def renew() -> None:
        nonlocal note
        # As at `join`, transformers may refuse a configuration. And a link over ssh ends with the training.
        with suppress(Exception), TemporaryDirectory(prefix="p2pfl-") as folder:
            configuration.save(folder)
            changed = replace(note, files=note.files | carried_in(Path(folder)))
            if changed != note and configuration.shapes() == shapes:
                store(changed)
                note = changed

    return renew


class _Configuration:
    """A transformer's present configuration, or its last known one if the model is gone."""

    def __init__(self, model: Any) -> None:
        self._model = weakref.ref(model)
        self._kind = next(each for each in type(model).__mro__ if not each.__name__.startswith("FSDP"))
        self._dtype = str(model.dtype).removeprefix("torch.")
        self._look()

    def _look(self) -> None:
        if (model := self._model()) is not None:  # The script may have assigned other objects.
            self._config = model.config
            self._generation = model.generation_config if model.can_generate() else None

    def save(self, folder: str) -> None:
        self._look()
        config = copy.deepcopy(self._config)
        config.architectures = [self._kind.__name__]
        config.dtype = self._dtype
        config.save_pretrained(folder)
        if self._generation is not None:
            self._generation.save_pretrained(folder)

    def empty_model(self) -> Any:
        import torch  # noqa: PLC0415 - other frameworks need no torch

        with torch.random.fork_rng(devices=[]), torch.device("meta"):
            return self._kind(copy.deepcopy(self._config))

    def shapes(self) -> dict[str, Any]:
        return {key: each.shape for key, each in self.empty_model().state_dict().items()}


def _is_plain_weight(key: str, tensor: Any) -> bool:
    """Return whether a tensor is in use, and neither quantized nor sharded."""
    import torch  # noqa: PLC0415 - other frameworks need no torch

    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and not tensor.is_meta
    return is_plain and tensor.is_floating_point() and ".original_module." not in key


def _is_plain_transformer(model: Any) -> bool:
    """Return whether `from_pretrained` would load its `state_dict`. It would skip injected adapters in silence."""
    return (
        is_instance(model, "transformers.modeling_utils", "PreTrainedModel")
        and getattr(model, "hf_quantizer", None) is None
        and not any(is_instance(each, "peft.tuners.tuners_utils", "BaseTunerLayer") for each in model.modules())
    )


def _save_transformer(model: Any, keys: list[str], folder: str) -> dict[str, str]:
    """Write the configuration, and return the key of each tensor to save, by its saved name."""
    _verify_layers(model, keys)
    _Configuration(model).save(folder)
    parameters = dict(model.named_parameters(remove_duplicate=False))
    tied = getattr(model, "all_tied_weights_keys", None) or {}
    copies = {key for key, source in tied.items() if key in parameters and parameters[key] is parameters.get(source)}
    return {key: key for key in keys if key not in copies}


def _verify_layers(model: Any, keys: list[str]) -> None:
    """Raise if the script has replaced or removed layers, which `from_pretrained` would fill with random weights."""
    built = _Configuration(model).empty_model()
    expected = built.state_dict().keys()
    children = dict(built.named_children())  # A further one, such as the classifier of a loss, does no harm.
    if {key for key in keys if key in expected or key.partition(".")[0] in children} != expected:
        raise ValueError("the configuration describes other layers")


def _save_adapter(model: Any, keys: list[str], folder: str) -> dict[str, str]:
    """Do as `_save_transformer` for PEFT. Raises for several adapters, and if PEFT computes what it saves."""
    import torch  # noqa: PLC0415 - other frameworks need no torch
    from peft import get_peft_model_state_dict  # noqa: PLC0415 - optional

    ((adapter, config),) = model.peft_config.items()
    config = copy.deepcopy(config)
    config.inference_mode = True
    base = type(model.get_base_model())
    auto = {"base_model_class": base.__name__, "parent_library": base.__module__}
    config.save_pretrained(folder, auto_mapping_dict=None if config.task_type else auto)
    stand_ins = {key: torch.empty(0) for key in keys}  # The real tensors may be sharded.
    key_of = {id(each): key for key, each in stand_ins.items()}
    saved = get_peft_model_state_dict(
        model, stand_ins, adapter, save_embedding_layers=_is_resized(model, config.base_model_name_or_path)
    )
    chosen = {name: key_of[id(each)] for name, each in saved.items()}
    # PEFT does not save what a script trains beside the adapters, but it loads that.
    needed = {key for key, each in model.named_parameters() if each.requires_grad} | _drawn_at_random(model)
    if getattr(config, "init_lora_weights", True) not in _REPEATABLE:
        needed.update(key for key in keys if key.endswith(".base_layer.weight"))
    others = (key for key in keys if key in needed or key.endswith(("running_mean", "running_var")))
    taken = set(chosen.values())
    return chosen | {key: key for key in others if key not in taken and ".original_module." not in key}


def _drawn_at_random(model: Any) -> set[str]:
    """Return the keys that the base's checkpoint lacks, as for a pooler. Transformers 5 marks what it has loaded."""
    parameters = {key: each for key, each in model.named_parameters() if _is_plain_weight(key, each)}
    unmarked = {key for key, each in parameters.items() if not getattr(each, "_is_hf_initialized", False)}
    return set() if len(unmarked) == len(parameters) else unmarked


def _is_resized(model: Any, base: str | None) -> bool:
    """Return whether the vocabulary differs from the base's. PEFT's own check would ask the hub."""
    with suppress(OSError, AttributeError, ValueError):
        config = model.config
        return bool(base and config.vocab_size != type(config).from_pretrained(base, local_files_only=True).vocab_size)
    return False
