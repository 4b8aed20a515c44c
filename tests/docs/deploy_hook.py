"""The hook of "Retrain every month", taken from the manual. It needs jq."""

import re
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "operations.md"


def hook_command(production, *, takes_scripts_file=False):
    """Write the hook beside `production`, and return the `notices.command` that deploys each job's result there."""
    (text,) = re.findall(r"```console\n(#!/bin/sh\n.*?)```", PAGE.read_text(), re.S)
    if takes_scripts_file:
        (selection,) = re.findall(r"```console\n(file=.*)\n```", PAGE.read_text())
        text = re.sub(r"(?m)^file=.*", selection, text)
    production.parent.mkdir(parents=True, exist_ok=True)
    hook = production.with_name("deploy-model")
    hook.write_text(text)
    hook.chmod(0o755)
    return [str(hook), str(production)]
