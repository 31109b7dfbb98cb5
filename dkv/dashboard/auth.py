"""Access to the dashboard: the secret, the host names that browsers may use, and the token that a
write needs.

The danger is the browser, because any page that a user has open can make it send requests. So:

- the dashboard sets no cookie, because a browser sends that to every port of the host. The page
  keeps the secret in its own storage and puts it into a header;
- a request for an unknown host name is refused, because another site's name may be made to resolve
  to this address (DNS rebinding);
- a write needs a token that only the dashboard's own page can read.

Nothing here depends on the URL that the browser sees, so a proxy may change scheme, port and path.
"""

import ipaddress
from collections.abc import Iterable
from http import HTTPStatus
from secrets import compare_digest, token_urlsafe
from urllib.parse import unquote

from aiohttp import web


class NotServed(Exception):
    """A request is refused. The message is a sentence for the user."""

    def __init__(self, message: str, status: HTTPStatus = HTTPStatus.BAD_REQUEST) -> None:
        super().__init__(message)
        self.status = status


class Auth:
    """`secret`: if empty, a random one is made. `names`: host names that browsers may use, besides
    localhost and IP addresses. `token` must come with each write."""

    def __init__(self, secret: str, names: Iterable[str]) -> None:
        self.secret = secret or token_urlsafe(24)
        self.token = token_urlsafe(24)
        self._names = {"localhost", *(name.lower() for name in names)}

    def check_host(self, request: web.BaseRequest) -> None:
        """Raise `NotServed` unless browsers may use the request's host name."""
        host = request.headers.get("Host", "localhost")  # every browser sends one
        if not self._knows(host):
            message = (
                f"this dashboard does not accept the host name {host}: open it by its IP "
                "address or localhost, or start it with --host and that name"
            )
            raise NotServed(message, HTTPStatus.MISDIRECTED_REQUEST)

    def check_secret(self, request: web.BaseRequest) -> None:
        """Raise `NotServed` unless the request has the secret, percent-encoded as in the link, and
        the token if it is a write."""
        shown = request.headers.get("X-Dkv-Secret", "")
        if not self.is_secret(unquote(shown)):
            raise NotServed("open the link that the dashboard has printed", HTTPStatus.UNAUTHORIZED)
        if request.method != "GET" and not _same(request.headers.get("X-Dkv-Token"), self.token):
            message = "this request did not come from the dashboard's current page: reload the page"
            raise NotServed(message, HTTPStatus.FORBIDDEN)

    def is_secret(self, shown: str) -> bool:
        return _same(shown, self.secret)

    def _knows(self, host: str) -> bool:
        name = host.lower()
        if not name.endswith("]"):  # an IPv6 address without a port
            name, _, port = name.rpartition(":") if ":" in name else (name, "", "")
            if port and not (port.isascii() and port.isdecimal()):
                return False
        if name in self._names:
            return True
        try:
            ipaddress.ip_address(name.strip("[]"))
        except ValueError:
            return False
        return True


def _same(shown: str | None, right: str) -> bool:
    """Compare in constant time. Bytes that are not UTF-8 arrive as surrogates."""
    return compare_digest(*(text.encode(errors="surrogatepass") for text in (shown or "", right)))
