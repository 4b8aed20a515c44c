"""Reads from the source every sentence that the web UI can show, and finds those that lack Chinese.

`python -m tests.web.sentences` prints them as lines for p2pfl/web/zh.toml.

Nobody has to mark a sentence: in the files of `SHOWN`, each text with two words counts, unless it is a docstring or
only programs read it. Where a sentence is put together from texts of its own file, each of them counts in its place.
Any other value that is filled in becomes X.
"""

import ast
import json
import re
import sys
from collections import defaultdict
from functools import cache
from pathlib import Path

import jinja2

import p2pfl
from p2pfl.web.language import Phrasebook, chinese
from p2pfl.web.rendering import TEMPLATES

PACKAGE = Path(p2pfl.__file__).parent
SHOWN = {
    "web": "web/*.py",
    "jobs": """
        core/verdict.py core/total_epsilon.py node/jobs/*.py node/jobs/survey/*.py
        node/jobs/training/*.py node/jobs/training/contributions/*.py node/consortium/*.py
    """,
    "terms": """
        core/algorithm_traits.py core/charter.py core/table_terms.py core/terms/*.py node/charter/*.py
        core/script_pack.py node/disk/script_files.py
        gossip/consortium/limits.py gossip/group/feasibility.py learning/tasks/tabular.py node/disk/charter_check.py
        node/disk/data_digests.py node/disk/kept_answers.py node/disk/model_comparison.py node/disk/table_warnings.py
    """,
    "course": """
        gossip/consortium/status.py models/personal/*.py node/monitoring/paths.py node/monitoring/status_file.py
    """,
    "tables": "tables/**/*.py",
    "studies": "studies/**/*.py",
    "vertical": """
        vertical/*.py vertical/alignment/*.py vertical/evaluation/*.py vertical/job/*.py vertical/joint_trees/*.py
        vertical/linear/*.py vertical/rows/*.py
    """,
}
"""The folders that write verdicts, notes, and the refusals of forms. A new file in them counts at once."""
ELSEWHERE = {
    "web": "listening process advice:_without_command_line app:_respond downloads:_headers",
    "node/consortium": """
        audit audit_file change_proposal charter_history comparer followed_commands good_settings job_transport
        lapsed_jobs ledger_versions like_trial metrics neighbors process scheduler socket_lane stream_router
        client:__repr__ client:wait client:_await_comparison client:_require_done client:result client:_why_no_result
        comparison_state:lines comparison_state:comparison_state script_runs:blocking_jobs
        client:_script_to_send job_script:approved_script job_script:decide job_script:files
    """,
    "node/charter": """
        change change_exchange change_record change_watcher draft_exchange draft_server draft_store drafts meeting
        membership moves protocol script_start signing
    """,
    "node/disk": """
        model_comparison:lines model_comparison:warning_about_global script_files:write_out script_files:prepare_start
    """,
    "models/personal": "blend files table_models",
    "node/jobs": "kind:open_model kind:report",
    "node/jobs/survey": "files run job:describe",
    "node/jobs/training": """
        average_fetcher draft_base fetch recorder run shared_metrics shared_statistics start_model unfinished
        job:describe own_result:gain_text
    """,
    "tables": "coded_rows missing:TOTALS",
    "tables/cells": """
        dates:_MONTH_NAMES inference:_decided_by_others units:percent_doubt units:doubt_about_dates
        units:doubt_about_fractions units:_how_to_set
    """,
    "studies": "rehearsal answer:_repr_html_ models/additive:problems protocol/shares_machine",
    "studies/boosting": "hidden_bins training:_kept_rounds",
    "studies/job": "contribution_audit contribution_estimate model onnx_export kind:describe",
    "studies/noisy": "comparison rehearsal",
    "vertical": """
        points report:lines report:_gain_lines report:_value_lines report:_table linear/card rows/applicants
    """,
    "vertical/job": """
        answerer asker connection drift model partner_rows quality quality_rows rehearse result scorer stored_table
        kind:describe kind:open_model
    """,
}
"""Modules, or MODULE:NAME for a function or a constant, whose texts only commands, programs or logs get."""
NOT_SHOWN = {f"{folder}/{name}" for folder, names in ELSEWHERE.items() for name in names.split()}
ONLY_PARTS = {"it X", "it X (X)", "derived by the proposer", "in the proposer's table"}
"""These stand only within longer phrases. As phrases of their own, they would match too much."""
FOR_PROGRAMS = re.compile(
    r"RemoteError|Malformed|TooLarge|BadSignature|OutOfTurn|(Type|Key|Attribute|Runtime|Assertion|NotImplemented)Error"
    r"|compile|fullmatch|match|search|sub|findall|split|startswith|endswith|removeprefix|removesuffix|partition"
    r"|debug|info|warning|exception|strftime|filterwarnings|open_bits|open_numbers|rough_total"
)
"""The arguments of these stand for a bug, close a link, are patterns, name a protocol's step, or go to a log."""
WORDS = re.compile(r"[A-Za-z]*[a-z]{2}[,:;]? [a-zX]|X[,:;]? [a-z]{2}")
ENGLISH = re.compile(r"(?<![\w.=/\[<$-])[A-Za-z][a-z]+(?![\w=/(\]]|\.\w| =)")
"""A word that is no part of a key, an option, a path or a call."""
GLUE = re.compile(r"^[ ,;]+| \(--finetuned\)|^- |^X (?=[A-Z][a-z])|(?<=[a-z])X\b|,? *$")
"""What joins a text to others (punctuation, a sentence before it, an optional ending), or what the page drops."""
CODE = re.compile(r"`[^`]*`|p2pfl [a-z]+|--[a-z-]+( [a-z-]+$)?")


def missing(part):
    """Return the place of each text of a part of `SHOWN` that has no translation, by the text."""
    return {
        text: place for place, text, is_label in sentences(part) if not _has_chinese(text, place, is_label=is_label)
    }


def sentences(part):
    """Yield the place and the text of each sentence, and whether it is a fact's label."""
    for path in sorted({path for pattern in SHOWN[part].split() for path in PACKAGE.glob(pattern)}):
        name = path.relative_to(PACKAGE).as_posix().removesuffix(".py")
        if name not in NOT_SHOWN:
            for line, text, is_label in sentences_in(path.read_text("utf-8"), name):
                yield f"{name}.py:{line}", text, is_label


def sentences_in(source, name=""):
    """Yield the line and the text of each sentence in a module's source, and whether it is a fact's label."""
    module = ast.parse(source)
    statements = [*_statements(module)]
    nodes = {statement: [*ast.walk(statement)] for statement in statements}
    functions = [each for each in statements if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)]
    of_module = _assigned(module.body) | {each.name: _returned(nodes[each]) for each in functions}
    calls = [node for each in nodes.values() for node in each if isinstance(node, ast.Call)]
    found, parts = [], set()
    for statement in statements:
        if f"{name}:{_name_of(statement)}" not in NOT_SHOWN:
            meanings = of_module | _passed(statement, calls) | _assigned(nodes[statement])
            found += [(text, _texts(text, meanings, parts)) for text in _outermost_texts(statement)]
    labels = {label for each in nodes.values() for label in _labels(each) if "Fact(" in source}
    for node, texts in found:
        for text in texts if node not in parts else ():
            is_heading = name.startswith("web/") and re.fullmatch("[A-Z][a-z]+", text)
            if WORDS.search(text) or is_heading or (node in labels and text):
                yield node.lineno, text, node in labels


def texts_of_templates():
    """Yield the place and the text of what the templates give to `_`, and of any words that they print without it."""
    for name in TEMPLATES.list_templates(["html"]):
        source = TEMPLATES.loader.get_source(TEMPLATES, name)[0]
        template = TEMPLATES.parse(source)
        for call in template.find_all(jinja2.nodes.Call):
            if getattr(call.node, "name", "") == "_":
                yield from ((f"web/templates/{name}:{call.lineno}", text) for text in _constants(call.args[0]))
        markup = "X".join(each.data for each in template.find_all(jinja2.nodes.TemplateData))
        for text in re.split(r'(?s)<(?:script|style|code).*?</\w+>|lang="en".*?</\w+>|<.*?>', markup):
            if re.search("[A-Za-z]{2} [a-z]{2}", text):
                yield f"web/templates/{name}", text.strip()


def _constants(node):
    if isinstance(node, jinja2.nodes.CondExpr):
        return [*_constants(node.expr1), *_constants(node.expr2)]
    return [node.value] if isinstance(node, jinja2.nodes.Const) else []


def _has_chinese(text, place, *, is_label):
    page = _page()
    if is_label:
        return text.capitalize() in page or text == "noise"
    if text in page if place.startswith("web/") else text.count(" ") < 3 and text.capitalize() in page:
        return True
    return is_translated(text) or text in ONLY_PARTS or _is_part_of_phrase(text)


def is_translated(text):
    """Return whether the phrases leave no English word in a message."""
    return not english_in(text)


def english_in(text):
    """Return the words of a message that no phrase translates."""
    return ENGLISH.findall(CODE.sub("", _without_letters().translated(GLUE.sub("", text))))


@cache
def _without_letters():
    """A translation may keep an English name on purpose. So only the words that it did not write count."""
    return Phrasebook({english: re.sub("[A-Za-z`]", "", text) for english, text in chinese()["phrases"].items()})


def _is_part_of_phrase(text):
    """Return whether a text is made to be glued to another, and some phrase has it."""
    return re.search("^[ ,]| $", text) and re.sub(r"\bX\b", "{}", text.strip(" ,")) in _all_phrases()


@cache
def _page():
    return {re.sub(r"\{\w+}", "X", text) for text in chinese()["page"]}


@cache
def _all_phrases():
    return "\n".join(chinese()["phrases"]).replace("{*}", "{}")


def _statements(parent):
    for node in parent.body:
        yield from _statements(node) if isinstance(node, ast.ClassDef) else [node]


def _name_of(statement):
    match statement:
        case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)) | ast.FunctionDef(name):
            return name
    return ""


def _labels(nodes):
    for node in nodes:
        match node:
            case ast.Call(ast.Name("Fact"), [_, label, *_]):
                yield from (label.body, label.orelse) if isinstance(label, ast.IfExp) else [label]
            case ast.Yield(ast.Tuple([ast.Constant(str()) as label, _])):
                yield label


def _outermost_texts(node):
    """Yield the expressions below a node that make a text for people."""
    match node:
        case ast.Expr(ast.Constant()) | ast.Compare() | ast.Assert() | ast.MatchValue() | ast.keyword("description"):
            return
        case ast.Call(ast.Attribute(ast.Constant(), "split")):
            return
        case ast.Call(ast.Name(name) | ast.Attribute(attr=name)) if FOR_PROGRAMS.fullmatch(name):
            yield from _outermost_texts(node.func)
            return
        case ast.Constant(str()) | ast.JoinedStr() | ast.BinOp(op=ast.Add()) | ast.Call(ast.Name("counted")):
            yield node
    for child in ast.iter_child_nodes(node):
        if child not in (getattr(node, "annotation", None), getattr(node, "returns", None)):
            yield from _outermost_texts(child)


def _assigned(nodes):
    """Return the expressions that are assigned to each name."""
    values = defaultdict(list)
    for node in nodes:
        match node:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                values[name].append(value)
            case ast.Assign([ast.Tuple(names)], ast.Tuple(given)) if len(names) == len(given):
                for name, value in zip(names, given, strict=True):
                    values[getattr(name, "id", "")].append(value)
            case ast.For(ast.Tuple([_, ast.Name(name)]), ast.Call(ast.Attribute(table, "items"))):
                values[name].append(table)
    return dict(values)


def _passed(function, calls):
    """Return the texts that a module passes to each parameter of one of its private functions."""
    values = defaultdict(list)
    if isinstance(function, ast.FunctionDef) and function.name.startswith("_"):
        names = [parameter.arg for parameter in function.args.args]
        for call in calls:
            if getattr(call.func, "id", "") == function.name:
                for name, value in zip(names, call.args, strict=False):
                    values[name].append(
                        value if isinstance(value, ast.Constant | ast.JoinedStr) else ast.Constant(None)
                    )
    return values


def _returned(nodes):
    values = [node.value for node in nodes if isinstance(node, ast.Return) and node.value is not None]
    return [value for value in values if not isinstance(value, ast.Constant) or value.value]


def _texts(node, meanings, parts, *, is_part=False):
    """Return the texts that an expression can give, and add to `parts` the expressions from which it takes them.

    `meanings` has the expressions of variables and functions.
    """

    def each_of(nodes, meanings=meanings):
        return [_texts(each, meanings, parts, is_part=True) for each in nodes]

    if is_part:
        parts.add(node)
    match node:
        case ast.Constant(str(text)):
            return [re.sub(r"\{[a-z][\w.:%]*}", "X", text)]
        case ast.JoinedStr(pieces):
            return _joined(each_of(pieces))
        case ast.BinOp(left, ast.Add(), right):
            return _joined(each_of([left, right]))
        case ast.Call(ast.Name("counted"), [_, noun]):
            return _joined([["1 ", "2 "], *each_of([noun]), ["", "s"]])
        case ast.Name(name) | ast.Call(ast.Name(name) | ast.Attribute(ast.Name("self"), name)) if meanings.get(name):
            return _any_of(each_of(meanings[name], meanings | {name: []}))  # which ends a recursion
        case ast.IfExp(_, first, second):
            return _any_of(each_of([first, second]))
        case ast.FormattedValue(value, -1, None) | ast.Subscript(value, ast.Name() | ast.Attribute()):
            return _any_of(each_of([value]))
        case ast.FormattedValue(conversion=conversion) if conversion == ord("r"):
            return ["'X'"]
        case ast.Dict(_, values) if values:
            return _any_of(each_of(values))
    return ["X"]


def _joined(choices):
    """Use each choice once. All combinations would be too many, and would pair "1 row" with "are"."""
    most = max(map(len, choices), default=1)
    return ["".join(texts[min(at, len(texts) - 1)] for texts in choices) for at in range(most)]


def _any_of(choices):
    return [*dict.fromkeys(text for texts in choices for text in texts)]


def _lines_for_table(text, place):
    """Yield a line for each clause of a text that lacks Chinese."""
    for clause in re.split("[.;] ", GLUE.sub("", text).removesuffix(".")):
        if english_in(clause):
            key = re.sub(r"\bX+\b", "{*}", re.sub("^X: ", "", clause))
            yield f'{json.dumps(key, ensure_ascii=False)} = ""', place


if __name__ == "__main__":
    for place, text in texts_of_templates():
        if text not in chinese()["page"]:
            sys.stdout.write(f'{json.dumps(text, ensure_ascii=False)} = ""  # {place}, under [page]\n')
    lacking = [each for part in SHOWN for each in missing(part).items()]
    for line, place in dict(line for each in lacking for line in _lines_for_table(*each)).items():
        sys.stdout.write(f"{line}  # {place}\n")
