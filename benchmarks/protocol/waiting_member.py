"""One member of `script_wait.py`: the same model, local round and evaluation under p2pfl, NVIDIA FLARE and gloo.

The environment's `WAIT_JOB` has the job as JSON. At its end, a member writes its readings into the job's folder.
"""

import hashlib
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import torch
from torch import Tensor, nn

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
INPUTS, CLASSES, ROWS = 64, 10, 4
STEPS = 3
LORA_RANK = 16


def job() -> dict[str, Any]:
    """Return the fields of `script_wait.Job`."""
    return dict(json.loads(os.environ["WAIT_JOB"]))


class Adapted(nn.Module):
    """A frozen layer with LoRA."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.base = nn.Linear(width, width).requires_grad_(False)
        self.adapter = nn.Sequential(nn.Linear(width, LORA_RANK, bias=False), nn.Linear(LORA_RANK, width, bias=False))

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the sum of both."""
        return self.base(inputs) + self.adapter(inputs)


class Net(nn.Module):
    """The job's model. Except for GPT-2, its steps take little time at any size."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.kind, weights = job()["model"], job()["weights"]
        if self.kind == "gpt2":
            import transformers  # noqa: PLC0415 - optional, and slow to import

            self.inner = transformers.GPT2LMHeadModel(transformers.GPT2Config())
            return
        depth = {"many": 500, "embedding": 0}.get(self.kind, 10)
        width = round((weights / depth) ** 0.5) if depth else 256
        self.first = nn.Linear(INPUTS, width) if depth else nn.Embedding(weights // width, width)
        self.layers = nn.ModuleList(
            Adapted(width) if self.kind == "lora" else nn.Linear(width, width) for _ in range(depth)
        )
        self.last = nn.Linear(width, CLASSES)
        if self.kind == "lora":
            self.to(torch.bfloat16)

    def forward(self, seed: int) -> Tensor:
        """Return the loss of a random batch."""
        generator = torch.Generator(DEVICE).manual_seed(seed)
        if self.kind == "gpt2":
            tokens = torch.randint(self.inner.config.vocab_size, (8, 1024), device=DEVICE, generator=generator)
            with torch.autocast(DEVICE, torch.bfloat16):
                return self.inner(input_ids=tokens, labels=tokens).loss
        if self.kind == "embedding":
            inputs = torch.randint(len(self.first.weight), (ROWS,), device=DEVICE, generator=generator)
        else:
            inputs = torch.randn(ROWS, INPUTS, device=DEVICE, generator=generator).to(self.last.weight.dtype)
        hidden = self.first(inputs)
        for layer in self.layers:
            hidden = hidden + layer(hidden) / len(self.layers)
        labels = torch.randint(CLASSES, (ROWS,), device=DEVICE, generator=generator)
        return nn.functional.cross_entropy(self.last(hidden).float(), labels)


@torch.no_grad()
def evaluate(model: nn.Module) -> dict[str, float]:
    """Return the loss of one batch."""
    return {"loss": model(0).item()}


def now() -> float:
    """Return the time at which the device has done its work."""
    if DEVICE == "cuda":
        torch.cuda.synchronize()
    return time.monotonic()


class Member:
    """Trains, and reads its counters at both ends of each local round."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.model = Net().to(DEVICE)
        trained = [each for each in self.model.parameters() if each.requires_grad]
        if job()["optimizer"] == "sgd":
            self.optimizer: torch.optim.Optimizer = torch.optim.SGD(trained, lr=1e-3)
        else:
            self.optimizer = torch.optim.AdamW(trained, lr=1e-4, fused=True)
        self._rounds: list[dict[str, float]] = []

    def local_round(self) -> None:
        """Make the steps, and pause for the rest of the training's time, as a CPU does beside a GPU."""
        first_seed = 1 + STEPS * (len(self._rounds) * job()["members"] + self.number)
        loss = self.model(first_seed)
        began, cpu_before = now(), time.process_time()  # An outer step may wait for the first forward pass.
        for step in range(STEPS):
            if step:
                loss = self.model(first_seed + step)
            self.optimizer.zero_grad()
            loss.backward()
            self.optimizer.step()
        time.sleep(max(0.0, began + job()["training_seconds"] - now()))
        counters = _counters()
        training_cpu = time.process_time() - cpu_before
        self._rounds.append({"began": began, "ended": now(), "training_cpu": training_cpu, **counters})

    def report(self) -> None:
        """Write the readings, and a digest of the model."""
        digest = hashlib.sha256()
        for tensor in self.model.parameters():
            digest.update(tensor.detach().float().cpu().numpy().tobytes())
        readings = {
            "rounds": self._rounds,
            "digest": digest.hexdigest(),
            "model_bytes": 4 * sum(each.numel() for each in self.model.parameters() if each.requires_grad),
            "gpu_bytes": torch.cuda.max_memory_allocated() if DEVICE == "cuda" else 0,
        }
        Path(job()["folder"], f"readings-{self.number}.json").write_text(json.dumps(readings))


def _counters() -> dict[str, float]:
    """Return the CPU time and the written bytes of this script with its peer, and all bytes on the loopback device."""
    roots = [psutil.Process(int(pid)) for pid in (os.getpid(), *os.environ.get("WAIT_PEER", "").split())]
    processes = [each for root in roots for each in (root, *root.children(recursive=True))]
    return {
        "cpu": sum(each.cpu_times().user + each.cpu_times().system for each in processes),
        "written": sum(each.io_counters().write_bytes for each in processes),
        "sent": psutil.net_io_counters(pernic=True)["lo"].bytes_sent,
    }


def with_p2pfl(number: int) -> None:
    """Train in a job."""
    import p2pfl  # noqa: PLC0415 - each way imports only its own framework

    member = Member(number)
    federation = p2pfl.join(model=member.model, keep=[member.optimizer], evaluate=evaluate)
    for _ in federation:
        member.local_round()
        federation.step()
    member.report()


def with_gloo(number: int) -> None:
    """Average by torch's all-reduce, which protects and stores nothing."""
    store = Path(job()["folder"], "store").as_uri()
    torch.distributed.init_process_group("gloo", init_method=store, rank=number, world_size=job()["members"])
    member = Member(number)
    trained = [each for each in member.model.parameters() if each.requires_grad]
    for _ in range(job()["rounds"]):
        member.local_round()
        with torch.no_grad():
            mean = nn.utils.parameters_to_vector(trained).div_(job()["members"])
            torch.distributed.all_reduce(mean)
            for each, values in zip(trained, mean.split([each.numel() for each in trained]), strict=True):
                each.copy_(values.view_as(each))
        evaluate(member.model)
    member.report()
    torch.distributed.destroy_process_group()


def with_flare() -> None:
    """Be a client of FLARE's FedAvg, which has neither encryption nor masks. Frozen tensors are not sent back."""
    import nvflare.client as flare  # noqa: PLC0415 - each way imports only its own framework

    flare.init()
    member = Member(int(flare.get_site_name().removeprefix("site-")) - 1)
    while flare.is_running():
        given = flare.receive()
        member.model.load_state_dict(given.params, strict=False)
        evaluate(member.model)
        member.local_round()
        if given.current_round == job()["rounds"] - 1:
            member.report()
        trained = {name: each.detach().cpu() for name, each in member.model.named_parameters() if each.requires_grad}
        flare.send(flare.FLModel(params=trained, meta={"NUM_STEPS_CURRENT_ROUND": STEPS}))


if __name__ == "__main__":
    if job()["way"] == "flare":
        with_flare()
    elif job()["way"] == "gloo":
        with_gloo(int(sys.argv[1]))
    else:
        with_p2pfl(int(sys.argv[1]))
