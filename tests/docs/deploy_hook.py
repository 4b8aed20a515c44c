"""The hook of "Retrain every month", taken from the manual. It needs jq."""

import re
from pathlib import Path

from p2pfl.script.launch.result_file import RESULT_FILE

PAGE = Path(__file__).parents[2] / "docs" / "operations.md"


def hook_command(production, *, needs=RESULT_FILE):
    """Write the hook beside `production`, and return the `notices.command` that deploys each job's folder there.

    It fails for a folder without the file that it `needs`.
    """
    (text,) = re.findall(r"```console\n(#!/bin/sh\n.*?)```", PAGE.read_text(), re.S)
    production.parent.mkdir(parents=True, exist_ok=True)
    hook = production.with_name("deploy-model")
    hook.write_text(text.replace(f"result={RESULT_FILE}", f"result={needs}"))
    hook.chmod(0o755)
    return [str(hook), str(production)]
