"""Optional dependencies, and how they are installed."""

ONNX = "pip install 'p2pfl-mesh[onnx]'"
NOTICES = "pip install 'p2pfl-mesh[notices]'"
TORCH = "pip install torch"
_EXTRAS = {"onnx": ONNX, "torch": TORCH}
"""What installs a module that an installation may lack. A member that only does studies may leave out torch."""
OPTIONAL_PACKAGES = ("p2pfl.lab", "p2pfl.simulation", "p2pfl.demo")
"""The simulators and the demos. No member needs them, so an installation may leave all three out."""
ADD_ON_PACKAGES = ("p2pfl.mpc", "p2pfl.studies", "p2pfl.vertical", "p2pfl.web")
"""The add-ons, and the web UI, which needs them. An installation that only trains may leave all four out."""


def missing_extra(error: BaseException) -> str | None:
    """Say how to install the optional module whose import failed; None for every other error."""
    if not isinstance(error, ModuleNotFoundError):
        return None
    if error.name in (*OPTIONAL_PACKAGES, *ADD_ON_PACKAGES):
        return f"this needs {error.name}, which this installation leaves out: use a complete one, such as pip makes"
    module = (error.name or "").partition(".")[0]
    how = _EXTRAS.get(module)
    return None if how is None else f"this needs {module}, which is not installed: {how}"
