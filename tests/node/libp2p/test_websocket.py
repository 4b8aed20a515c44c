"""Members connect through HTTP proxies and inside WebSockets, over real loopback sockets."""

import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing
from wsproto import ConnectionType, WSConnection
from wsproto.events import BytesMessage, CloseConnection, Request

from p2pfl.core.errors import InvalidConfig, Unreachable
from p2pfl.core.ids import PeerId
from p2pfl.node.libp2p.host import Libp2pTransport
from p2pfl.node.libp2p.host_factory import ChannelTerms
from p2pfl.node.libp2p.websocket import WebSocketStream, host_header
from p2pfl.node.network.proxies import Proxy
from p2pfl.node.network.site import Certificate, Site
from p2pfl.trial.local_federation import free_ports
from tests.certificates import self_signed
from tests.node.libp2p.connect_proxy import ConnectProxy
from tests.node.libp2p.libp2p_tools import LOOPBACK, Node, port_of, receive
from tests.trio_tools import Names, trio_test

CHANNEL = ChannelTerms("aes", bytes(32))
DATA = bytes(range(256)) * 12_000
WS, WSS = f"{LOOPBACK}/ws", f"{LOOPBACK}/tls/ws"


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Certificate:
    return self_signed(tmp_path_factory.mktemp("certificate"), "localhost")


def members(*sites: Site) -> list[Node]:
    roster: set[PeerId] = set()
    made = [Node(Libp2pTransport(bytes([i + 1]) * 32, roster, CHANNEL, site=site)) for i, site in enumerate(sites)]
    roster.update(node.identity for node in made)
    return made


async def exchange(a: Node, b: Node) -> None:
    """Send data both ways at the same time."""
    async with trio.open_nursery() as nursery:
        for sender, reader in ((a, b), (b, a)):
            outgoing, incoming = await sender.lane_to(reader)
            nursery.start_soon(outgoing.write, DATA)
            nursery.start_soon(expect, incoming)


async def expect(lane: object) -> None:
    assert await receive(lane, len(DATA)) == DATA  # type: ignore[arg-type]


@trio_test
async def test_a_websocket_carries_lanes() -> None:
    a, b = members(Site(), Site())
    async with a.run(), b.run(listen=(WS,)):
        assert b.addresses[0].endswith("/ws")
        await a.connect(b)
        await exchange(a, b)


@trio_test
async def test_a_websocket_over_tls_is_trusted_by_its_certificate(
    certificate: Certificate, monkeypatch: pytest.MonkeyPatch
) -> None:
    trio.socket.set_custom_hostname_resolver(Names({"localhost": ["127.0.0.1"]}))
    a, b = members(Site(), Site(certificate=certificate))
    async with a.run(), b.run(listen=(WSS,)):
        address = f"/dns/localhost/tcp/{port_of(b.addresses[0])}/tls/ws"
        with pytest.raises(Unreachable, match=r"its certificate is refused: .*; if your own authority signed it"):
            await a.transport.probe(b.identity, address, 10)
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate.chain))
        await a.transport.connect(b.identity, [address], 10)
        await exchange(a, b)


NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
  access_log off;
  server {{
    listen 127.0.0.1:{port} ssl http2;
    ssl_certificate {chain};
    ssl_certificate_key {key};
    location / {{
      proxy_pass http://{peer};
      proxy_http_version 1.1;
      proxy_set_header Upgrade $http_upgrade;
      proxy_set_header Connection upgrade;
    }}
  }}
}}
"""


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.skipif(shutil.which("nginx") is None, reason="nginx is not installed")
@trio_test
async def test_members_meet_through_an_ordinary_load_balancer(
    certificate: Certificate, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate.chain))
    trio.socket.set_custom_hostname_resolver(Names({"localhost": ["127.0.0.1"]}))
    a, b = members(Site(), Site())
    (port,) = free_ports(1)
    async with a.run(), b.run(listen=(WS,)), trio.open_nursery() as nursery:
        peer = f"127.0.0.1:{port_of(b.addresses[0])}"
        settings = NGINX.format(port=port, peer=peer, chain=certificate.chain, key=certificate.key)
        (tmp_path / "nginx.conf").write_text(settings)
        command = ["nginx", "-e", "stderr", "-p", str(tmp_path), "-c", "nginx.conf"]
        nursery.start_soon(partial(trio.run_process, command, check=False))
        while not a.transport.is_connected(b.identity):
            with suppress(Unreachable):  # nginx does not listen yet
                await a.transport.connect(b.identity, [f"/dns/localhost/tcp/{port}/tls/ws"], 10)
        await exchange(a, b)
        nursery.cancel_scope.cancel()


@trio_test
async def test_tls_needs_a_certificate(tmp_path: Path) -> None:
    (a,) = members(Site())
    with pytest.raises(InvalidConfig, match="TLS needs a certificate"):
        async with a.run(listen=(WSS,)):
            pass
    (tmp_path / "c.pem").write_text("no certificate")
    for name, reason in (("c.pem", "not a certificate and its key in PEM"), ("d.pem", "No such file")):
        with pytest.raises(InvalidConfig, match=reason):
            Certificate(tmp_path / name, tmp_path / name).context()


@trio_test
async def test_members_meet_through_a_proxy_that_resolves_their_names(
    certificate: Certificate, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate.chain))
    proxy = ConnectProxy({})
    async with proxy.run():
        a, b = members(Site(Proxy("127.0.0.1", proxy.port)), Site(certificate=certificate))
        async with a.run(listen=()), b.run(listen=(LOOPBACK, WSS)):
            proxy.names = {"peer.invalid:4001": port_of(b.addresses[0]), "web.invalid:443": port_of(b.addresses[1])}
            for address in ("/dns/peer.invalid/tcp/4001", "/dns/web.invalid/tcp/443/tls/sni/localhost/ws"):
                await a.transport.connect(b.identity, [address], 10)
                await exchange(a, b)
                await a.transport.disconnect(b.identity)
            assert proxy.asked == ["peer.invalid:4001", "web.invalid:443"]
            with pytest.raises(Unreachable, match=r"refuses to connect to other\.invalid:4001: 403 Forbidden"):
                await a.transport.probe(b.identity, "/dns/other.invalid/tcp/4001", 10)


@trio_test
async def test_a_proxy_of_the_environment_is_used_where_the_direct_way_fails() -> None:
    trio.socket.set_custom_hostname_resolver(Names({}))
    proxy = ConnectProxy({})
    async with proxy.run():
        a, b = members(Site(Proxy("127.0.0.1", proxy.port, only=False)), Site())
        async with a.run(listen=()), b.run():
            proxy.names = {"peer.invalid:4001": port_of(b.addresses[0])}
            await a.transport.connect(b.identity, ["/dns/peer.invalid/tcp/4001"], 10)
            await a.transport.disconnect(b.identity)
            await a.transport.connect(b.identity, b.addresses, 10)
            assert len(proxy.asked) == 1, "loopback addresses are dialed directly"


@trio_test
async def test_a_proxy_that_does_not_answer_is_named() -> None:
    a, b = members(Site(Proxy("127.0.0.1", 1)), Site())
    async with a.run(listen=()), b.run():
        with pytest.raises(Unreachable, match=r"^the proxy 127\.0\.0\.1:1 does not answer: Connection refused$"):
            await a.transport.probe(b.identity, "/dns/peer.invalid/tcp/4001", 10)


@pytest.mark.parametrize(
    ("request_", "answer"),
    [
        (b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n", b"HTTP/1.1 200 "),
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", b"HTTP/1.1 426 "),
        (b"\x13/multistream/1.0.0\n\r\n\r\n", b"HTTP/1.1 426 "),
    ],
)
@trio_test
async def test_other_requests_get_an_answer_and_the_end(request_: bytes, answer: bytes) -> None:
    (a,) = members(Site())
    async with a.run(listen=(WS,)), await trio.open_tcp_stream("127.0.0.1", port_of(a.addresses[0])) as stream:
        await stream.send_all(request_)
        received = b""
        with suppress(trio.BrokenResourceError):
            async for piece in stream:
                received += piece
        assert received.startswith(answer)


@trio_test
async def test_a_web_address_without_a_peer_behind_it_is_explained() -> None:
    async def refuse(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.send_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")

    a, b = members(Site(), Site())
    async with a.run(listen=()), trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, refuse, 0, host="127.0.0.1"))
        address = f"/ip4/127.0.0.1/tcp/{listener.socket.getsockname()[1]}/ws"
        with pytest.raises(Unreachable, match="a web server answers, but has no peer behind it: HTTP 404"):
            await a.transport.probe(b.identity, address, 10)
        nursery.cancel_scope.cancel()


def test_the_host_header_has_brackets_and_each_unusual_port():
    assert host_header("2001:db8::1", 4001, False) == "[2001:db8::1]:4001"
    assert host_header("2001:db8::1", 443, True) == "[2001:db8::1]"
    assert host_header("peer.example", 443, False) == "peer.example:443"


@trio_test
async def test_a_close_frame_is_answered():
    ours, theirs = trio.testing.memory_stream_pair()
    server, client = WebSocketStream(ours, ConnectionType.SERVER), WSConnection(ConnectionType.CLIENT)
    await theirs.send_all(client.send(Request(host="peer.example", target="/")))
    await server.accept()
    client.receive_data(await theirs.receive_some())
    list(client.events())
    await theirs.send_all(client.send(BytesMessage(b"last")) + client.send(CloseConnection(1001)))
    assert [await server.receive_some(), await server.receive_some()] == [b"last", b""]
    client.receive_data(await theirs.receive_some())
    assert [event.code for event in client.events()] == [1001]
    with pytest.raises(trio.BrokenResourceError):
        await server.send_all(b"late")
