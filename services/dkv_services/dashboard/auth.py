"""Authenticate the dashboard's HTTP requests.

Any website that a user visits can make the browser send requests to the dashboard. Therefore:

- The dashboard sets no cookie, because browsers send cookies to every port of a host. The frontend
  keeps the login secret in local storage and sends it in a header.
- Requests for unknown host names are rejected, which prevents DNS rebinding.
- A write needs a CSRF token that only the dashboard's own frontend can read.

The checks ignore the URL's scheme, port and path, so a reverse proxy may change those.
"""

import ipaddress
from collections.abc import Iterable
from http import HTTPStatus
from secrets import compare_digest, token_urlsafe
from urllib.parse import unquote

from aiohttp import web

_MAX_HOST_LENGTH = 255


class HttpError(Exception):
    """A request failed with an HTTP status. The message is shown to the user."""

    def __init__(self, message: str, status: HTTPStatus = HTTPStatus.BAD_REQUEST) -> None:
        super().__init__(message)
        self.status = status


class Auth:
    """Checks the host name and credentials of requests.

    Args:
        secret: The login secret. If empty, a random secret is generated.
        allowed_hosts: Host names that browsers may use, besides localhost and IP addresses.
    """

    def __init__(self, secret: str, allowed_hosts: Iterable[str]) -> None:
        self.secret = secret or token_urlsafe(24)
        self.csrf_token = token_urlsafe(24)
        self._allowed_hosts = {"localhost", *(name.lower() for name in allowed_hosts)}

    def check_host(self, request: web.BaseRequest) -> None:
        """Raise `HttpError` unless the request's host name is allowed."""
        host = request.headers.get("Host", "localhost")  # Browsers always send this header.
        if not self._is_allowed_host(host):
            message = (
                f"host {host[:_MAX_HOST_LENGTH]!r} is not allowed; open the dashboard by IP "
                "address or as localhost, or allow the name with `dkvctl dashboard --host NAME`"
            )
            raise HttpError(message, HTTPStatus.MISDIRECTED_REQUEST)

    def check_credentials(self, request: web.BaseRequest) -> None:
        """Raise `HttpError` unless the request has the secret and, for a write, the CSRF token."""
        candidate = request.headers.get("X-Dkv-Secret", "")
        if not self.matches_secret(unquote(candidate)):
            message = "missing or invalid login secret; open the link printed by `dkvctl dashboard`"
            raise HttpError(message, HTTPStatus.UNAUTHORIZED)
        if request.method != "GET" and not _constant_time_equals(
            request.headers.get("X-Dkv-Token"), self.csrf_token
        ):
            message = "missing or invalid CSRF token; reload the page and try again"
            raise HttpError(message, HTTPStatus.FORBIDDEN)

    def matches_secret(self, candidate: str) -> bool:
        """Return whether `candidate` is the login secret."""
        return _constant_time_equals(candidate, self.secret)

    def _is_allowed_host(self, host: str) -> bool:
        name = host.lower()
        has_port = ":" in name and not name.endswith("]")  # "[::1]" has colons but no port.
        if has_port:
            name, _, port = name.rpartition(":")
            if port and not (port.isascii() and port.isdecimal()):
                return False
        if name in self._allowed_hosts:
            return True
        try:
            ipaddress.ip_address(name.strip("[]"))
        except ValueError:
            return False
        return True


def _constant_time_equals(candidate: str | None, expected: str) -> bool:
    # Header bytes that are not valid UTF-8 arrive as surrogates.
    return compare_digest(
        (candidate or "").encode(errors="surrogatepass"), expected.encode(errors="surrogatepass")
    )
