"""What the real Apprise posts to webhooks and chats, for the URLs in the manual. A mock stands for the network."""

import base64
import hmac
import json
import socket
from types import SimpleNamespace
from urllib.parse import parse_qs, urlsplit

import pytest

from p2pfl.core.config import PeerConfig
from p2pfl.node.disk.home import Home
from p2pfl.node.upkeep import apprise_process, notices

pytest.importorskip("apprise")
requests = pytest.importorskip("requests")
pytestmark = pytest.mark.filterwarnings("ignore:.imghdr. is deprecated")  # a plugin of Apprise imports it

WEBHOOK = "jsons://hook.example/p2pfl"
TEAMS = "workflows://teams.example/flow1/signature1"
SLACK = "slack://T000/B000/token1"
DINGTALK = "dingtalk://SEC1@token1"
WECOM = "wecombot://key-1"
MARKUP = ("<!channel>", "<@U123>", "@all", "<at>Li</at>", "**bold**", "[pay](x)", "https://", "pay.example", "&lt;")
JOB = SimpleNamespace(
    id="1234abcd" * 8,
    proposer="bank-b",
    kind="describe",
    title=f"收入 {' '.join(MARKUP)}",
    waits_for=("bank-a",),
    warnings=(),
)
SUBJECT = "p2pfl bank-a: job 1234abcd waits for you"


class Service:
    """Takes the requests that would go to the network, and gives each the same answer."""

    def __init__(self, home):
        self.notice = notices.job_waits(home, JOB)
        self.status = 200
        self.answer = None
        """The body of the answer; None for the one with which the service accepts a message."""
        self.requests = []

    def respond(self, request):
        self.requests.append(request)
        accepted = b"ok" if "slack" in request.url else b'{"errcode": 0, "errmsg": "ok"}'
        response = requests.Response()
        response.status_code = self.status
        response._content = self.answer or accepted
        return response

    def exit_code(self, url):
        return apprise_process.main({"url": url, "subject": self.notice.subject, "text": self.notice.text})

    def posted(self, url):
        """Send the notice, and return the address and the JSON of the one request that this makes."""
        assert self.exit_code(url) == 0
        (request,) = self.requests
        assert request.method == "POST"
        assert request.headers["content-type"].startswith("application/json")
        return request.url, json.loads(request.body)


@pytest.fixture
def service(tmp_path, monkeypatch):
    service = Service(Home(tmp_path, PeerConfig(name="bank-a")))
    monkeypatch.setattr(requests.Session, "send", lambda _, request, **__: service.respond(request))
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: pytest.fail("a request has passed the mock"))
    return service


def test_a_webhook_gets_json(service):
    address, body = service.posted(WEBHOOK)
    assert address == "https://hook.example/p2pfl"
    assert (body["title"], body["message"]) == (SUBJECT, service.notice.text)


def test_teams_gets_an_adaptive_card(service):
    address, body = service.posted(TEAMS)
    assert address.startswith("https://teams.example/workflows/flow1/triggers/manual/paths/invoke?")
    assert parse_qs(urlsplit(address).query)["sig"] == ["signature1"]
    (card,) = body["attachments"]
    assert (body["type"], card["contentType"]) == ("message", "application/vnd.microsoft.card.adaptive")
    heading, text = card["content"]["body"]
    assert heading["text"] == SUBJECT
    assert text["text"].replace("\\", "") == service.notice.text  # escaped for Markdown
    assert "entities" not in card["content"]["msteams"], "those would be mentions"


def test_slack_gets_plain_text(service):
    address, body = service.posted(SLACK)
    assert address == "https://hooks.slack.com/services/T000/B000/token1"
    (attachment,) = body["attachments"]
    assert (attachment["title"], attachment["text"], body["mrkdwn"]) == (SUBJECT, service.notice.text, False)


def test_dingtalk_gets_text_with_a_signature_that_is_encoded_once(service):
    address, body = service.posted(DINGTALK)
    assert address.startswith("https://oapi.dingtalk.com/robot/send?access_token=token1&")
    query = parse_qs(urlsplit(address).query)
    signature = hmac.digest(b"SEC1", f"{query['timestamp'][0]}\nSEC1".encode(), "sha256")
    assert query["sign"] == [base64.b64encode(signature).decode()]
    assert body == {
        "msgtype": "text",
        "text": {"content": f"{SUBJECT}\r\n{service.notice.text}"},
        "at": {"atMobiles": [], "isAtAll": False},
    }


def test_wecom_gets_text(service):
    address, body = service.posted(WECOM)
    assert address == "https://qyapi.weixin.qq.com/cgi-bin/webhook/send?key=key-1"
    assert body == {"msgtype": "text", "text": {"content": f"{SUBJECT}\r\n{service.notice.text}"}}


@pytest.mark.parametrize("url", [WEBHOOK, TEAMS, SLACK, DINGTALK, WECOM])
def test_a_title_makes_no_mention_link_or_markup_and_no_picture_is_loaded(service, url):
    _, body = service.posted(url)
    sent = json.dumps(body, ensure_ascii=False).replace("\\", "")
    assert "收入" in sent
    assert [each for each in MARKUP if each in sent] == []


@pytest.mark.parametrize(
    ("url", "status", "answer"),
    [
        (WEBHOOK, 500, b"down"),
        (TEAMS, 401, b"{}"),
        (SLACK, 404, b"no_service"),
        (DINGTALK, 200, b'{"errcode": 310000, "errmsg": "sign not match"}'),
        (WECOM, 200, b'{"errcode": 93000, "errmsg": "invalid webhook url"}'),
        (WECOM, 200, b"<html>a proxy's page</html>"),
    ],
)
def test_a_refused_notice_does_not_count_as_sent(service, url, status, answer):
    service.status = status
    service.answer = answer
    assert service.exit_code(url) == apprise_process.NOT_SENT
