"""Reads the signatures and fields of users' code, whose annotations may name what only a type checker imports.

Invariant: no annotation raises an error. One that cannot be evaluated stays a `ForwardRef`.
"""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any, get_type_hints


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature of a function or a class."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def field_types(kind: type) -> dict[str, Any]:
    """Return the type of each annotated attribute of a class and its bases."""
    return get_type_hints(kind, format=Format.FORWARDREF)
