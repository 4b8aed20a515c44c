"""The hook of "Retrain every month", taken from the manual. It needs jq."""

import re
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "operations.md"


def hook_command(production):
    """Write the hook beside `production`, and return the `notices.command` that deploys each job's folder there."""
    (text,) = re.findall(r"```console\n(#!/bin/sh\n.*?)```", PAGE.read_text(), re.S)
    production.parent.mkdir(parents=True, exist_ok=True)
    hook = production.with_name("deploy-model")
    hook.write_text(text)
    hook.chmod(0o755)
    return [str(hook), str(production)]
