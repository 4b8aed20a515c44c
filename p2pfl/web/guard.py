"""What every request must pass before a screen sees it."""

from contextlib import aclosing

import trio
from starlette.requests import ClientDisconnect, Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from p2pfl.node.monitoring.health import is_own_host
from p2pfl.web.access import ADDRESS, SECONDS, Access
from p2pfl.web.language import translate

COOKIE = "p2pfl"
MAX_BODY = 1 << 20
"""A form with all 2,000 columns of a study has about a tenth of this size."""
BODY_SECONDS = 30
HEADERS = [
    (b"content-security-policy",
     b"default-src 'none'; style-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'"),
    (b"referrer-policy", b"same-origin"),  # with no-referrer, a browser would post forms with `Origin: null`
    (b"x-content-type-options", b"nosniff"),
    (b"cache-control", b"no-store"),
]  # fmt: skip
NO_SESSION = (
    "You need a new link to this page. A link works in one browser only. Ask whoever runs your peer for one: "
    "the command is p2pfl page FOLDER."
)


class Guard:
    """Passes on the requests of sessions, with their whole body as `scope["form"]`."""

    def __init__(self, access: Access, screens: ASGIApp) -> None:
        self._access, self._screens = access, screens

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request."""

        async def with_headers(message: Message) -> None:
            await send({**message, "headers": [*message["headers"], *HEADERS]} if "headers" in message else message)

        if scope["type"] == "lifespan":
            await self._screens(scope, receive, send)
        elif scope["type"] == "http":
            request = Request(scope, receive)
            answer = await self._own_response(request) or self._screens
            await answer(scope, receive, with_headers)

    async def _own_response(self, request: Request) -> Response | None:
        """Return a refusal, or the redirect that turns a link into a session; None if a screen may answer."""
        host = request.headers.get("host", "")
        path = request.scope["path"][1:].partition("/")[0]
        if not is_own_host(host, ADDRESS):  # DNS rebinding
            return _text(403, "This page answers only at 127.0.0.1 and localhost.")
        if not self._access.knows(path, request.cookies.get(COOKIE, "")):
            ticket = request.query_params.get("ticket") if request.method == "GET" else None
            if not ticket or (cookie := await trio.to_thread.run_sync(self._access.enter, path, ticket)) is None:
                return _text(401, NO_SESSION)
            response = RedirectResponse(f"/{path}/", 303)
            response.set_cookie(COOKIE, cookie, SECONDS["session"], path=f"/{path}", httponly=True, samesite="lax")
            return response
        body = bytearray()
        request.scope["form"] = body
        if request.method in ("GET", "HEAD"):
            return None
        if request.headers.get("origin") != f"http://{host}":  # cross-site request forgery, also from another port
            return _text(403, "This form was sent by another page, and nothing was done.")
        try:
            with trio.fail_after(BODY_SECONDS):
                async with aclosing(request.stream()) as pieces:
                    async for piece in pieces:
                        body += piece
                        if len(body) > MAX_BODY:
                            return _text(413, "This form is too long, and nothing was done.")
        except (trio.TooSlowError, ClientDisconnect):
            return _text(408, "This form did not arrive whole, and nothing was done.")
        return None


def _text(status: int, text: str) -> Response:
    return PlainTextResponse(f"{text}\n\n{translate('zh', text)}\n", status)
