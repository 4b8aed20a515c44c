"""Reads from the source the errors and refusals that the web UI itself writes.

A *message* is what the code raises or notes as a job's problem, and each other text of the form `PROBLEM; ADVICE`: some
functions return their faults. Where a message is put together from texts of its own file, each way to do so counts. Any
other value that is filled in becomes X.
"""

import ast
import re
from collections import defaultdict
from itertools import product
from pathlib import Path

import p2pfl

PACKAGE = Path(p2pfl.__file__).parent
NOT_ON_THE_PAGE = ("listening.py", "process.py", "guard.py")
"""Only commands and programs get the messages of these files. The guard's own screen is in both languages."""
FOR_PROGRAMMERS = re.compile(r"RemoteError|Malformed|TooLarge|BadSignature|OutOfTurn|(Type|Key|Attribute|Runtime)Error")
"""These stand for a bug, or close a link to a peer."""
TAKES_MESSAGE = re.compile(r"InvalidConfig|Note|Fault|fault|note_\w+")
"""Classes and functions whose arguments are messages, or parts of one."""


def errors():
    """Yield the place and the text of each message."""
    for path in sorted(PACKAGE.glob("web/*.py")):
        if path.name in NOT_ON_THE_PAGE:
            continue
        module = ast.parse(path.read_text("utf-8"))
        functions = [(function.name, [*ast.walk(function)]) for function in _functions(module)]
        of_module = _assigned(module.body) | {name: _returned(nodes) for name, nodes in functions}
        for _, nodes in functions:
            meanings = of_module | _assigned(nodes)
            for message in _messages(nodes):
                for text in _texts(message, meanings):
                    yield f"{path.relative_to(PACKAGE)}:{message.lineno}", text


def _functions(parent):
    """Yield the functions and methods of a module or a class."""
    for node in parent.body:
        if isinstance(node, ast.ClassDef):
            yield from _functions(node)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node


def _messages(nodes):
    """Yield the expressions among a function's nodes that are messages."""
    raised = {node.exc for node in nodes if isinstance(node, ast.Raise)}
    for node in nodes:
        match node:
            case ast.Call(ast.Name(name) | ast.Attribute(attr=name), arguments, keywords):
                if TAKES_MESSAGE.fullmatch(name) or (node in raised and not FOR_PROGRAMMERS.fullmatch(name)):
                    yield from arguments
                    yield from (_after_problem(keyword.value) for keyword in keywords if keyword.arg == "advice")
                elif name == "append":
                    yield from filter(_has_advice, arguments)
            case ast.Return(value) | ast.Yield(value) if _has_advice(value):
                yield value


def _after_problem(advice):
    return ast.copy_location(ast.JoinedStr([ast.Constant("X; "), advice]), advice)


def _has_advice(node):
    return any("; " in text.strip("; ") for text in _texts(node, {}))


def _assigned(nodes):
    """Return the expressions that are assigned to each name."""
    values = defaultdict(list)
    for node in nodes:
        match node:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                values[name].append(value)
            case ast.AugAssign(ast.Name(name), ast.Add(), ast.Constant(str()) | ast.JoinedStr() as more):
                values[name] += [ast.BinOp(before, ast.Add(), more) for before in values[name]]
            case ast.For(ast.Tuple([_, ast.Name(name)]), ast.Call(ast.Attribute(table, "items"))):
                values[name].append(table)
    return dict(values)


def _returned(nodes):
    return [node.value for node in nodes if isinstance(node, ast.Return) and node.value is not None]


def _texts(node, meanings):
    """Return each text that an expression can give. `meanings` has the expressions of variables and functions."""
    match node:
        case ast.Constant(str(text)):
            return [text]
        case ast.JoinedStr(parts):
            return _joined(parts, meanings)
        case ast.BinOp(left, ast.Add(), right):
            return _joined([left, right], meanings)
        case ast.Name(name) | ast.Call(ast.Name(name) | ast.Attribute(ast.Name("self"), name)) if meanings.get(name):
            return _any_of(meanings[name], meanings | {name: []})  # which ends a recursion
        case ast.IfExp(_, first, second):
            return _any_of([first, second], meanings)
        case ast.FormattedValue(value) | ast.Subscript(value, ast.Name()) | ast.Call(ast.Attribute(value, "get")):
            return _texts(value, meanings)
        case ast.Dict(_, values) if values:
            return _any_of(values, meanings)
    return ["X"]


def _joined(nodes, meanings):
    return ["".join(texts) for texts in product(*(_texts(node, meanings) for node in nodes))]


def _any_of(nodes, meanings):
    return [*dict.fromkeys(text for node in nodes for text in _texts(node, meanings))]
