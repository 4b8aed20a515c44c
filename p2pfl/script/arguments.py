"""Puts a job's parameters into a script's arguments, and tells the script's process which of them went there."""

import json
import re
from collections.abc import Sequence
from decimal import Decimal
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms.series import Parameters, Value, value_text

PARAMETERS = "P2PFL_PARAMETERS"
"""The environment variable with `all` of the job's parameters, and those that are `in_arguments`, as JSON."""
JOB_CODE = "{job.code}"
_PLACEHOLDER = re.compile(r"\{param\.([^{}]*)\}|\{job\.(?:output|code)\}")


def named_in(arguments: Sequence[str], parameters: Parameters) -> Parameters:
    """Return the parameters that the arguments name. Raises `InvalidConfig` for an unknown name."""
    names = [match[1] for each in arguments for match in _PLACEHOLDER.finditer(each) if match[1] is not None]
    if unknown := [name for name in names if name not in parameters]:
        step = f"use one of {', '.join(parameters)}" if parameters else "write its value, or give the job a --param"
        raise InvalidConfig(f"{{param.{unknown[0]}}}: the job has no such parameter; {step}")
    return {name: parameters[name] for name in names}


def filled(
    arguments: Sequence[str], parameters: Parameters, output: Path, code: Path | None = None
) -> tuple[list[str], dict[str, str]]:
    """Return the arguments without placeholders, and the script's environment variables. Raises as `named_in`.

    Without the folder `code`, its placeholder stays.
    """
    named = named_in(arguments, parameters)

    def text_for(match: re.Match[str]) -> str:
        if match[0] == JOB_CODE:
            return str(code or JOB_CODE)
        return str(output) if match[1] is None else _argument_text(named[match[1]])

    environment = {PARAMETERS: json.dumps({"all": parameters, "in_arguments": named})}
    return [_PLACEHOLDER.sub(text_for, each) for each in arguments], environment


def _argument_text(value: Value) -> str:
    text = value_text(value)
    if value < 0 and "e" in text:  # argparse takes -1e-05 for an option, and -0.00001 for a value.
        return f"{value:.1f}" if value <= -1 else f"{Decimal(text):f}"
    return text
