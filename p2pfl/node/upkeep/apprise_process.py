"""The program that sends one notice through Apprise.

Its input is a line of JSON with `url`, `subject` and `text`. With only `url`, it checks that and sends nothing. Its
exit code is its only answer. It imports nothing of p2pfl, so that it starts quickly.
"""

import json
import signal
import sys
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import Any
from unittest.mock import patch
from urllib.parse import unquote

NOT_SENT = 1
NOT_INSTALLED = 3
BAD_URL = 4
LONGEST_SECONDS = 120
"""After this time it ends by itself, in case the peer that would kill it has died."""
CHATS_WITH_ERROR_CODES = ("https://oapi.dingtalk.com/", "https://qyapi.weixin.qq.com/")
"""DingTalk and WeCom. They refuse a message with the status 200, and an `errcode` other than 0 in the body."""


def main(request: dict[str, str]) -> int:
    """Send or check what the request names, and return the exit code."""
    try:
        import apprise  # noqa: PLC0415 - an extra
    except ImportError:
        return NOT_INSTALLED
    asset = apprise.AppriseAsset(
        app_id="p2pfl",
        app_desc="p2pfl",
        body_format="text",  # so Apprise escapes the notice for services that take HTML or Markdown
        image_url_mask="",  # else Teams and Slack would load Apprise's icons from GitHub
        image_url_logo="",
    )
    sender = apprise.Apprise(asset=asset)
    if not sender.add(request["url"]):
        return BAD_URL
    if "text" not in request:
        return 0
    import requests  # noqa: PLC0415 - it comes with Apprise

    with patch("requests.post", partial(_mended_post, requests.post)):
        is_sent = sender.notify(title=request["subject"], body=request["text"])
    return 0 if is_sent else NOT_SENT


def _mended_post(post: Callable[..., Any], url: str, *arguments: Any, **options: Any) -> Any:
    """Stand in for `requests.post`, to mend two faults of Apprise 2.4, which has no hook for that.

    It encodes DingTalk's signature for the URL, although `requests` does so too. And it reads only the status of an
    answer, so a notice with a wrong key would count as sent.
    """
    if not url.startswith(CHATS_WITH_ERROR_CODES):
        return post(url, *arguments, **options)
    query = options.get("params") or {}
    if "sign" in query:
        query["sign"] = unquote(query["sign"])  # Base64 has no %, so one that is not encoded stays as it is.
    answer = post(url, *arguments, **options)
    if answer.ok and answer.json().get("errcode") != 0:
        answer.status_code = HTTPStatus.BAD_REQUEST
    return answer


if __name__ == "__main__":
    signal.alarm(LONGEST_SECONDS)
    sys.exit(main(json.load(sys.stdin)))
