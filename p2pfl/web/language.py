"""English and Chinese. `zh.toml` has the page's own texts, and the phrases of what the rest of the program writes."""

import re
import tomllib
from functools import cache
from importlib.resources import files

LANGUAGES = ("en", "zh")
LONGEST_TRANSLATED = 4000
"""A longer text stays English, so that another member's words cannot keep the patterns busy."""


@cache
def chinese() -> dict[str, dict[str, str]]:
    """Return the tables `page` and `phrases`."""
    return tomllib.loads(files("p2pfl.web").joinpath("zh.toml").read_text("utf-8"))


def translate(language: str, text: str, /, **values: object) -> str:
    """Return one of the page's own texts, with the values in its braces."""
    return (text if language == "en" else chinese()["page"].get(text, text)).format(**values)


@cache
def _phrases() -> tuple[re.Pattern[str], list[tuple[str, int]]]:
    """Return one pattern with a group for each phrase, and by group its translation and number of gaps."""
    patterns, groups = [], [("", 0)]
    for english, translated in sorted(chinese()["phrases"].items(), key=lambda pair: -len(pair[0])):
        parts = re.split(r"(\{\*?})", english)
        gaps = {"{}": r"([^\s;]{0,200}[^\s;.,:])", "{*}": r"([^;]{1,2000}?)"}
        patterns.append(f"({''.join(gaps.get(part) or re.escape(part) for part in parts)})")
        groups += [(translated, len(parts) // 2)] * (1 + len(parts) // 2)
    return re.compile(rf"(?:^|(?<=[.;] ))(?:{'|'.join(patterns)})(?:[.;] |\.?$)"), groups


def reword(language: str, text: str) -> str:
    """Translate a text that a kind of job has written, clause by clause. An unknown clause stays as it is."""
    if language == "en" or len(text) > LONGEST_TRANSLATED:
        return text
    pattern, groups = _phrases()

    def translated(match: re.Match[str]) -> str:
        first = match.lastindex or 0
        phrase, gaps = groups[first]
        end = {";": "\N{FULLWIDTH SEMICOLON}", ".": "。"}.get(match[0].rstrip()[-1], "")
        return phrase.format(*match.groups()[first : first + gaps]) + end

    return pattern.sub(translated, text)
