"""The page behind a real nginx with TLS, set up as docs/web-ui.md says."""

import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
from base64 import b64encode
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, HTTPSHandler, ProxyHandler, Request, build_opener

import pytest

from p2pfl.demo.consortium import serving
from p2pfl.node.disk.store import is_held
from p2pfl.trial.local_federation import free_ports
from tests.living import BANKS, PATIENCE, Living, make_consortium
from tests.web.browser import DESCRIBE, Browser

pytestmark = [pytest.mark.long, pytest.mark.timeout(2 * PATIENCE)]
MANUAL = (Path(__file__).resolve().parents[2] / "docs/web-ui.md").read_text("utf-8")
NGINX = """
daemon off; pid {folder}/nginx.pid; {user}
events {{}}
http {{
    access_log off; client_body_temp_path {folder}/body; proxy_temp_path {folder}/proxy;
    fastcgi_temp_path {folder}/fastcgi; uwsgi_temp_path {folder}/uwsgi; scgi_temp_path {folder}/scgi;
    server {{
        listen 127.0.0.1:{port} ssl; ssl_certificate {folder}/cert.pem; ssl_certificate_key {folder}/key.pem;
        {location}
    }}
}}
"""


class Proxy:
    """nginx in front of a socket in `folder`. It knows the users li, wu and zhao."""

    def __init__(self, folder, port):
        self.folder, self.port, self.origin = folder, port, f"https://127.0.0.1:{port}"
        self.client = build_opener(
            ProxyHandler({}),
            HTTPCookieProcessor(),
            HTTPSHandler(context=ssl.create_default_context(cafile=folder / "cert.pem")),
        )

    def settings(self):
        """Return the manual's table for peer.toml, with this proxy's address and folder."""
        table = re.search(r"\[page]\nurl.*?(?=```)", MANUAL, re.DOTALL)[0]
        return table.replace("https://p2pfl.bank-a.example", self.origin).replace("/srv/p2pfl-page", str(self.folder))

    def is_up(self):
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port)):
            return True
        return False

    def ask(self, address, user, form=None, password="secret", **headers):  # noqa: S107
        """Return the status, the last address and the text."""
        login = b64encode(f"{user}:{password}".encode()).decode()
        headers = {"Authorization": f"Basic {login}", "Origin": self.origin} | headers
        request = Request(address, None if form is None else urlencode(form).encode(), headers)  # noqa: S310
        try:
            reply = self.client.open(request)
        except HTTPError as error:
            reply = error
        with reply:
            return reply.status, reply.url, reply.read().decode()


@pytest.fixture
def proxy():
    if (nginx := shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")) is None:
        pytest.skip("needs nginx: apt-get install nginx-light")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # short enough for a socket
        user = ""
        if os.geteuid() == 0:  # then the workers are another user, and reach the socket only through its group
            shutil.chown(folder, group="www-data")
            user = "user www-data;"
        folder.chmod(0o2750)
        certificate = "req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=page -addext"
        command = ["openssl", *certificate.split(), "subjectAltName=IP:127.0.0.1"]
        subprocess.run(command, cwd=folder, check=True)
        (folder / "users").write_text("".join(f"{name}:{{PLAIN}}secret\n" for name in ("li", "wu", "zhao")))
        location = re.search(r"```nginx\n(.*?)```", MANUAL, re.DOTALL)[1]
        location = location.replace("/srv/p2pfl-page", str(folder)).replace("/etc/nginx/p2pfl.htpasswd", "users")
        (port,) = free_ports(1)
        (folder / "nginx.conf").write_text(NGINX.format(folder=folder, port=port, location=location, user=user))
        process = stack.enter_context(subprocess.Popen([nginx, "-e", "stderr", "-c", folder / "nginx.conf"]))
        stack.callback(process.terminate)
        yield Proxy(folder, port)


def page_command(folder, *words):
    command = [sys.executable, "-m", "p2pfl", "page", folder, *words]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def test_people_whom_nginx_names_decide_by_their_roles(proxy, tmp_path):
    folders = make_consortium(tmp_path, BANKS[:3])
    folder = folders["bank-a"]
    member = Browser(folder)
    member.add_settings(proxy.settings() + "record_names = true\n")
    job = member.gets(DESCRIBE)
    with Living(folders) as banks, serving(folder, "--page") as banks.processes["bank-a"]:
        banks.until(lambda: is_held(folder / "page") and proxy.is_up())
        address = page_command(folder, "--user", "li", "--role", "approver")
        assert address == page_command(folder, "--user", "wu", "--role", "reader") == f"{proxy.origin}/page/"
        assert proxy.ask(address, "li")[:2] == (200, f"{address}en/")
        assert proxy.ask(f"{address}style.css", "li")[0] == 200
        screen, approve = f"{address}en/jobs/{job.id}", {"do": "approve"}
        assert proxy.ask(screen, "li", approve, password="wrong")[0] == 401  # noqa: S106
        assert proxy.ask(screen, "zhao")[0] == 403
        assert proxy.ask(screen, "wu", approve, **{"X-Remote-User": "li"})[0] == 403
        assert proxy.ask(screen, "li", approve, Origin="https://other.example")[0] == 403
        assert job.waits_for_you
        assert "decided by li" in proxy.ask(screen, "li", approve)[2]
        page_command(folder, "--user", "li", "--revoke")
        assert proxy.ask(screen, "li")[0] == 403


def test_a_link_through_nginx_outlives_a_restart_of_the_peer(proxy, tmp_path):
    folders = make_consortium(tmp_path, BANKS[:2])
    folder = folders["bank-a"]
    Browser(folder).add_settings(proxy.settings().replace("user_header", "# user_header"))
    with Living(folders) as banks:
        with serving(folder, "--page") as banks.processes["bank-a"]:
            banks.until(lambda: is_held(folder / "page") and proxy.is_up())
            link = page_command(folder, "--user", "someone", "--role", "reader")
            assert "Sign in" in proxy.ask(link, "li")[2]
            status, overview, text = proxy.ask(link, "li", {})
            assert (status, "someone: reader" in text) == (200, True)
        with serving(folder, "--page") as banks.processes["bank-a"]:
            banks.until(lambda: is_held(folder / "page"))
            assert proxy.ask(overview, "li")[0] == 200
