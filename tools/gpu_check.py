"""Prints whether the installed PyTorch can use a GPU, and if not, why."""

import shutil

import torch

OTHER_BUILD = "docs/install.md#gpus says how to get another build"


def gpu_line() -> str:
    name = f"PyTorch {torch.__version__}"
    if torch.backends.mps.is_available():
        return f"{name} can use this Mac's GPU, as the device mps"
    if not torch.cuda.is_available():
        return f"{name} cannot use a GPU here, so training runs on the CPU: {why_unavailable()}"
    gpus = []
    for index in range(torch.cuda.device_count()):
        try:
            # A GPU that is too old for the build counts as available, and fails at its first kernel.
            torch.ones(1, device=f"cuda:{index}").add(1).item()
            gpus.append(torch.cuda.get_device_name(index))
        except RuntimeError as error:
            cause = str(error).partition("\n")[0]
            return f"{name} cannot use GPU {index}: {cause}; {OTHER_BUILD}"
    return f"{name} can use the GPU: {', '.join(gpus)}"


def why_unavailable() -> str:
    if torch.version.hip is not None:
        return f"no AMD GPU is visible to ROCm {torch.version.hip}; {OTHER_BUILD}"
    if torch.version.cuda is None:
        return f"this build has no CUDA; {OTHER_BUILD}"
    if shutil.which("nvidia-smi") is None:
        return "this machine has no NVIDIA driver"
    return f"no GPU is visible, or the driver is too old for CUDA {torch.version.cuda}; {OTHER_BUILD}"


if __name__ == "__main__":
    print(gpu_line())
