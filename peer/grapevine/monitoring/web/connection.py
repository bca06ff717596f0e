"""One HTTP connection to the web server of a peer, and the access control for its page, its data and its metrics.

If the server listens only on loopback, any local program may read. The Host header of a request must then name this
host. Otherwise another site could point its own host name at 127.0.0.1 and read the responses in the user's browser (DNS
rebinding).

If other hosts can connect, a client needs a read token of the cluster. It sends the token as `Authorization: Bearer TOKEN`, as a cookie,
or in the query (`/?token=TOKEN`). The server stores a token from the query in a cookie, and redirects the browser to the same address
without it.
"""

import hashlib
import hmac
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from grapevine.system.address import is_ip_address

log = logging.getLogger("grapevine.web.http")
# Anyone can send an invalid request, and it may contain a token.
log.addFilter(lambda record: not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError)))

#: The name of the token in the query of an address.
TOKEN: Final = "token"

#: The headers of every response. `Server` replaces the default, which names the library and its version.
HEADERS: Final = {
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    "Server": "grapevine",
    "X-Content-Type-Options": "nosniff",
}


class Connection(web.RequestHandler):
    """An HTTP connection that the server can close while it is idle.

    Args:
        count: Called with the status of each response to an invalid request, for which the hooks of the application do not run.
        options: Passed to `web.RequestHandler`.
    """

    __slots__ = ("_count", "_responding", "waiting_since")

    def __init__(self, manager: web.Server, count: Callable[[int], None], **options: Any) -> None:
        super().__init__(manager, logger=log, **options)
        self._count = count
        self._responding = False
        self.waiting_since = self._loop.time()  # since when it waits for a complete request

    @contextmanager
    def responding(self) -> Iterator[None]:
        """Mark the connection as busy inside a `with` block, while its response is created."""
        self._responding = True
        try:
            yield
        finally:
            self._responding, self.waiting_since = False, self._loop.time()

    @property
    def is_idle(self) -> bool:
        """Whether the server may close the connection now, because no response is being created or sent."""
        return not self._responding and self.transport is not None and not self.transport.get_write_buffer_size()

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, *args: Any, **kwargs: Any
    ) -> web.StreamResponse:
        if status == 400:
            self._count(status)
        return super().handle_error(request, status, *args, **kwargs)


def text_response(status: int, text: str) -> web.Response:
    return web.Response(status=status, text=text + "\n")


class Access:
    """Access control for a peer's web server.

    Args:
        tokens: The accepted read tokens; there are two during secret rotation. If empty, any local program may read.
    """

    def __init__(self, tokens: Sequence[str]) -> None:
        self._tokens = tokens
        # Browsers send a cookie to every port of a host. So the cookies of different clusters need different names.
        self._cookie = f"grapevine-{hashlib.sha256(''.join(tokens[:1]).encode()).hexdigest()[:8]}"

    def refusal(self, request: web.Request) -> web.Response | None:
        """Return the response that refuses or redirects a request. Return None if the client may read."""
        if not self._tokens:
            if not _is_this_host(request.headers.get("Host", "")):
                return text_response(
                    403, "open this page as localhost or with its IP address; other host names are refused"
                )
        elif TOKEN in request.query:
            if self._is_valid(request.query[TOKEN]):
                return self._redirect_with_cookie(request)
            return _unauthorized("the read token in this address is wrong")
        elif not self._has_token(request):
            return _unauthorized("a read token is required")
        # The page of another site can also send requests with the cookie, or to loopback. It may link to this page, but not read it.
        foreign = request.headers.get("Sec-Fetch-Site") in ("cross-site", "same-site")
        if foreign and request.headers.get("Sec-Fetch-Mode") != "navigate":
            return text_response(403, "pages of other sites must not read this")
        return None

    def _has_token(self, request: web.Request) -> bool:
        scheme, _, token = request.headers.get("Authorization", "").partition(" ")
        if scheme.lower() == "bearer":
            return self._is_valid(token.strip())
        return self._is_valid(request.cookies.get(self._cookie, ""))

    def _is_valid(self, token: str) -> bool:
        given = token.encode("utf-8", "surrogateescape")
        return any(hmac.compare_digest(given, valid.encode()) for valid in self._tokens)

    def _redirect_with_cookie(self, request: web.Request) -> web.Response:
        without = request.rel_url.with_query([(name, value) for name, value in request.query.items() if name != TOKEN])
        response = web.Response(status=303, headers={"Location": str(without)})
        response.set_cookie(self._cookie, self._tokens[0], httponly=True, samesite="Lax")
        return response


def _unauthorized(reason: str) -> web.Response:
    response = text_response(
        401,
        f"{reason}; add ?token= and the text of ~/.local/state/grapevine/read-token-PORT on the host of this peer\n"
        "with --hosts, that file is in /tmp/grapevine-host-*/.state/grapevine, or below $TMPDIR\n"
        "with Compose, this command prints the token: docker exec CONTAINER cat /token/read",
    )
    response.headers["WWW-Authenticate"] = "Bearer"
    return response


def _is_this_host(host: str) -> bool:
    """Return whether a Host header names the local host rather than an internet site.

    IP addresses, `localhost` and `*.localhost` qualify, because no site can register them.
    """
    try:
        name = (urlsplit(f"//{host}").hostname or "").rstrip(".")
    except ValueError:
        return False
    return name == "localhost" or name.endswith(".localhost") or is_ip_address(name)
