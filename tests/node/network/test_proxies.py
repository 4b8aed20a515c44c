"""Which proxy is used for which host, and what its answers mean."""

import base64
import re
from pathlib import Path

import pytest

from p2pfl.core.config import PeerConfig
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.network.addresses import parse
from p2pfl.node.network.proxies import Proxy, ProxyRefused, proxy_from
from p2pfl.node.network.site import Site
from tests.trio_tools import trio_test


@pytest.mark.parametrize(
    ("url", "host", "port", "secure"),
    [
        ("http://proxy.example:8080", "proxy.example", 8080, False),
        ("proxy.example:3128", "proxy.example", 3128, False),
        ("https://proxy.example/", "proxy.example", 443, True),
        ("http://[2001:db8::1]:8080", "2001:db8::1", 8080, False),
    ],
)
def test_a_proxy_is_read_from_its_url(url: str, host: str, port: int, secure: bool) -> None:
    proxy = Proxy.parse(url, "proxy")
    assert (proxy.host, proxy.port, proxy.secure) == (host, port, secure)


@pytest.mark.parametrize(
    "url", ["socks5://s3cret:s3cret@proxy", "http://:s3cret@", "http://u:s3cret@proxy:port", "http://"]
)
def test_another_url_is_refused_without_its_password(url: str) -> None:
    with pytest.raises(InvalidConfig, match=r"^proxy: not the URL of an HTTP proxy") as refused:
        Proxy.parse(url, "proxy")
    assert "s3cret" not in str(refused.value)


def test_a_password_is_not_shown() -> None:
    proxy = Proxy.parse("http://anna:s3cret%40@proxy:1", "proxy")
    assert proxy.credentials == "Basic YW5uYTpzM2NyZXRA"
    assert "s3cret" not in f"{proxy} {proxy!r}"
    assert "YW5u" not in f"{proxy} {proxy!r}"


def test_the_usual_variables_name_a_proxy() -> None:
    assert proxy_from({}) is None
    assert proxy_from({"HTTPS_PROXY": "socks5://x:1"}) is None
    proxy = proxy_from(
        {"https_proxy": "http://a:1", "HTTPS_PROXY": "http://b:2", "NO_PROXY": "bank.example, 10.0.0.0/8"}
    )
    assert proxy == Proxy("a", 1, only=False, bypass=("bank.example", "10.0.0.0/8"))
    assert proxy_from({"ALL_PROXY": "http://c:3"}) == Proxy("c", 3, only=False, bypass=())


@pytest.mark.parametrize(
    ("address", "serves"),
    [
        ("other.example:1", True), ("mybank.example:1", True), ("bank.example:1", False), ("a.Bank.example:1", False),
        ("10.1.2.3:1", False), ("11.1.2.3:1", True), ("[2001:db8::1]:1", False), ("[2001:db9::1]:1", True),
        ("localhost:1", False), ("127.0.0.1:1", False), ("[::1]:1", False), ("a.corp:1", False),
    ],
)  # fmt: skip
def test_hosts_inside_are_reached_without_it(address: str, serves: bool) -> None:
    bypass = ("bank.example", "10.0.0.0/8", "2001:db8::/32", ".corp", "")
    assert Proxy("proxy", 1, bypass=bypass).serves(parse(address)) is serves
    assert not Proxy("proxy", 1, bypass=("*",)).serves(parse(address))


@pytest.mark.parametrize("password", ["a#b", "a/b", "a?b", "a@b", "a:b", "[a]"])
def test_a_password_need_not_be_escaped(password):
    proxy = proxy_from({"https_proxy": f"http://user:{password}@proxy:8080/"})
    assert (proxy.host, proxy.port) == ("proxy", 8080)
    assert base64.b64decode(proxy.credentials.split()[1]).decode() == f"user:{password}"


def test_a_variable_that_is_not_used_is_named_without_its_password(caplog):
    assert proxy_from({"all_proxy": "socks5://user:s3cret@proxy:1"}) is None
    assert "all_proxy: not the URL of an HTTP proxy" in caplog.text
    assert "s3cret" not in caplog.text


@pytest.mark.parametrize(
    ("address", "serves"),
    [("a.example:4001", False), ("a.example:4002", True), ("b.example:1", False), ("[2001:db8::1]:4001", False),
     ("[2001:db8::1]:1", True), ("[2001:db8::2]:1", False)],
)  # fmt: skip
def test_entries_of_no_proxy_may_have_ports_and_spaces_between_them(address, serves):
    environment = {"no_proxy": "a.example:4001 b.example, [2001:db8::1]:4001 2001:db8::2"}
    site = Site.of(PeerConfig.model_construct(proxy="http://proxy:1"), Path(), environment)
    assert site.proxy.serves(parse(address)) is serves


class Talk:
    """A proxy's side of a connection, which gives one answer."""

    def __init__(self, answer: bytes) -> None:
        self.answer, self.asked = answer, b""

    async def send_all(self, data: bytes) -> None:
        self.asked += data

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        piece, self.answer = self.answer[:7], self.answer[7:]
        return piece


@trio_test
async def test_the_proxy_is_asked_for_a_tunnel_and_what_follows_its_answer_is_kept() -> None:
    talk = Talk(b"HTTP/1.1 200 Connection established\r\nVia: x\r\n\r\n/mul")
    rest = await Proxy("proxy", 1, credentials="Basic eA==").connect(talk, parse("peer.example:443"))
    assert rest + talk.answer == b"/mul"
    assert talk.asked.startswith(b"CONNECT peer.example:443 HTTP/1.1\r\nHost: peer.example:443\r\n")
    assert b"Proxy-Authorization: Basic eA==\r\n" in talk.asked


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (b"HTTP/1.1 403 Forbidden\r\n\r\n", "refuses to connect to 1.2.3.4:4001: 403 Forbidden; have it allowed"),
        (b"HTTP/1.0 407 Please\r\n\r\n", "wants a user name and a password"),
        (b"", "hangs up"),
        (b"SSH-2.0-OpenSSH\r\n\r\n", "does not answer as an HTTP proxy"),
        (b"HTTP/1.1 200 OK\r\nX: " + b"a" * 20_000, "does not answer as an HTTP proxy"),
    ],
    ids=["forbidden", "password", "end", "ssh", "endless"],
)
@trio_test
async def test_a_refusal_says_what_to_do(answer: bytes, reason: str) -> None:
    with pytest.raises(ProxyRefused, match=f"^the proxy proxy:1 {re.escape(reason)}"):
        await Proxy("proxy", 1).connect(Talk(answer), parse("1.2.3.4:4001"))
