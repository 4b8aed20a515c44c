"""Scripts with batch norm, for three sites whose scanners differ. A trial runs this file: NAME SEED SITE FASHION_MNIST.

unet    segments synthetic cells; the sites differ in brightness
digits  a CNN on scikit-learn's handwritten digits; they differ in gain, by up to 16 times
resnet  two stages of timm's pretrained ResNet-18 on Zalando's Fashion-MNIST; they differ in contrast
"""

import gzip
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional

import p2pfl

SITES = ("north", "south", "clinic")
RESNET = "timm/resnet18.a1_in1k"


class Program(NamedTuple):
    """`images` are those of all sites, then `held_out` ones. `scanners` has each site's gain and offset."""

    images: Tensor
    targets: Tensor
    held_out: int
    model: nn.Module
    scanners: tuple[tuple[float, float], ...]
    epochs: int
    rate: float


def block(inputs: int, outputs: int, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU())


class UNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.fine = block(1, 8)
        self.coarse = nn.Sequential(block(8, 16, 2), block(16, 8), nn.Upsample(scale_factor=2))
        self.head = nn.Sequential(block(16, 8), nn.Conv2d(8, 1, 1))

    def forward(self, images: Tensor) -> Tensor:
        fine = self.fine(images)
        logits: Tensor = self.head(torch.cat([fine, self.coarse(fine)], 1))
        return logits


def unet(_: Path) -> Program:
    cells = functional.interpolate(torch.randn(3 * 64 + 32, 1, 5, 5), 16, mode="bicubic") > 0.5
    images = 0.4 + 0.3 * cells + 0.25 * torch.randn(cells.shape)
    return Program(images, cells.float(), 32, UNet(), ((1, 0), (0.9, 0.1), (0.3, 0)), epochs=12, rate=0.01)


def digits(_: Path) -> Program:
    from sklearn.datasets import load_digits  # noqa: PLC0415 - only this program needs it

    x, y = load_digits(return_X_y=True)
    order = torch.randperm(len(y))
    images = torch.tensor(x / 16).float().view(-1, 1, 8, 8)
    model = nn.Sequential(block(1, 16), block(16, 16, 2), nn.Flatten(), nn.Linear(256, 10))
    return Program(images[order], torch.tensor(y)[order], 1197, model, ((1, 0), (0.5, 0), (16, 0)), 12, 0.003)


class Residual(nn.Module):
    """A block of ResNet-18, with timm's names."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.conv1, self.bn1 = nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs)
        self.conv2, self.bn2 = nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False), nn.BatchNorm2d(outputs)
        self.downsample = nn.Sequential()
        if stride > 1:
            self.downsample.extend([nn.Conv2d(inputs, outputs, 1, stride, bias=False), nn.BatchNorm2d(outputs)])

    def forward(self, x: Tensor) -> Tensor:
        return torch.relu(self.bn2(self.conv2(self.bn1(self.conv1(x)).relu())) + self.downsample(x))


class ResNet(nn.Module):
    def __init__(self) -> None:
        from huggingface_hub import hf_hub_download  # noqa: PLC0415 - only this program needs it

        super().__init__()
        self.conv1, self.bn1 = nn.Conv2d(3, 64, 7, 2, 3, bias=False), nn.BatchNorm2d(64)
        self.layer1 = nn.Sequential(Residual(64, 64), Residual(64, 64))
        self.layer2 = nn.Sequential(Residual(64, 128), Residual(128, 128))
        pretrained = load_file(hf_hub_download(RESNET, "model.safetensors"))
        self.load_state_dict({name: pretrained[name] for name in self.state_dict()})
        self.head = nn.Linear(128 * 4, 10)

    def forward(self, images: Tensor) -> Tensor:
        x = functional.max_pool2d(self.bn1(self.conv1(images.expand(-1, 3, -1, -1))).relu(), 3, 2, 1)
        logits: Tensor = self.head(functional.adaptive_avg_pool2d(self.layer2(self.layer1(x)), 2).flatten(1))
        return logits


def resnet(folder: Path) -> Program:
    def read(kind: str, header: int) -> Tensor:
        content = gzip.decompress((folder / f"t10k-{kind}-ubyte.gz").read_bytes())
        return torch.tensor(np.frombuffer(content, np.uint8, offset=header))

    chosen = torch.randperm(10_000)[: 3 * 160 + 400]
    images = (read("images-idx3", 16).view(-1, 1, 28, 28)[chosen] / 255 - 0.286) / 0.353
    labels = read("labels-idx1", 8).long()[chosen]
    return Program(images, labels, 400, ResNet(), ((1, 0), (1.5, 0), (0.25, 0.5)), epochs=5, rate=0.001)


PROGRAMS: dict[str, Callable[[Path], Program]] = {"unet": unet, "digits": digits, "resnet": resnet}


def main(name: str, seed: str, site: str, folder: str) -> None:
    torch.manual_seed(int(seed))
    program = PROGRAMS[name](Path(folder))
    model, count = program.model, program.held_out
    place = SITES.index(site)
    gain, offset = program.scanners[place]
    images = gain * program.images + offset
    own = torch.utils.data.TensorDataset(images[:-count][place::3], program.targets[:-count][place::3])
    loader = torch.utils.data.DataLoader(own, batch_size=8 if name == "unet" else 16, shuffle=True)
    loss = functional.binary_cross_entropy_with_logits if name == "unet" else functional.cross_entropy
    optimizer = torch.optim.Adam(model.parameters(), program.rate)

    @torch.no_grad()
    def test(model: nn.Module) -> dict[str, float]:
        outputs, targets = model.eval()(images[-count:]), program.targets[-count:]
        if name != "unet":
            return {"accuracy": float((outputs.argmax(1) == targets).float().mean()), "examples": count}
        found = outputs > 0
        return {"dice": float(2 * (found * targets).sum() / (found.sum() + targets.sum())), "examples": count}

    federation = p2pfl.join(model=model, keep=[optimizer], evaluate=test, total_steps=program.epochs, examples=len(own))
    for _ in federation:
        model.train()
        for inputs, targets in loader:
            optimizer.zero_grad()
            loss(model(inputs), targets).backward()
            optimizer.step()
        federation.step()


if __name__ == "__main__":
    main(*sys.argv[1:])
