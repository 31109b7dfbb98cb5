"""Recognises secret keys and passwords in text, and removes them from messages.

Error messages quote their input, and users do paste a key where a path belongs. CI systems may
also have replaced its line breaks, or encoded it. So keys are found by the fixed parts of their
formats, in each of these encodings. A password can only be recognised as part of an address,
such as user:password@host:2379.

Redacting the output covers new options automatically. Never quoting input would be safer still, but
most errors are typos, which are hard to find without seeing it.
"""

import re
from binascii import b2a_base64
from functools import cache

REDACTED = "<redacted>"
# The error for a key that was given in place of a path.
SECRET_KEY_ERROR = (
    "the value contains a secret key; pass the path of the file instead. If you meant to pass "
    "the contents of a bundle file, pass them unchanged and without any encoding"
)

_KEY_MARKERS = (
    "SECRET KEY-----",  # The BEGIN and END lines of dkv's key files.
    "PRIVATE KEY-----",  # The BEGIN and END lines of PEM files.
    # The base64 between those lines has a fixed header, too.
    "lgGlY3Vydm",  # a Curve key
    "lgGpYXV0aG9yaXR5",  # the CA's key
    "AgEAMBMGByqGSM49",  # PKCS #8, P-256
    "MC4CAQAwBQYDK2V",  # PKCS #8, Ed25519
    "IBADANBgkqhkiG9w0BAQEFAAS",  # PKCS #8, RSA
    "AGE-SECRET-KEY-1",  # An age identity, which decrypts backups.
)
# Wherever a text is cut into pieces of this length, one lies within any marker of twice the length.
_PIECE_CHARS = 4
_THROUGH_LAST_END_LINE = r"(?s).*-----END[A-Z ]+-----"
_ENCODED_DATA = r"[A-Za-z0-9+/=%]{16,}"
_PASSWORD_HASH = r"\$argon2[a-z]+\$[A-Za-z0-9+/=,$]+"
# These patterns require a URL scheme or a port. Without either, text of the form `a:b@c` is more
# likely the name of a key in the store, such as user:bob@example.com, and is left alone.
_PASSWORD_IN_URL = r"(:/{1,2}[^\s/:]{0,128}:)\S{1,256}(?=@)"
_PASSWORD_IN_ADDRESS = r"(\w:)(?!/)\S{1,256}(?=@[\w.-]{1,253}:\d)"


def contains_secret_key(text: str) -> bool:
    """Return whether the text contains a secret key: verbatim, in base64 or in hex."""
    normalized = _normalize(text)
    # An import asks this for every file, and one pass rules out most of them.
    if _marker_pieces().isdisjoint(_pieces(normalized)):
        return False
    return any(marker in normalized for marker in _encoded_markers())


def redact(message: str) -> str:
    """Return the message without secret keys, password hashes, and passwords in addresses."""
    if contains_secret_key(message):
        # Only the first BEGIN is tried: a search from each one would take quadratic time.
        before, _begin, rest = message.partition("-----BEGIN")
        if blocks := re.match(_THROUGH_LAST_END_LINE, rest):
            message = before + REDACTED + rest[blocks.end() :]
        message = re.sub(_ENCODED_DATA, REDACTED, message)
    if "$argon2" in message:
        message = re.sub(_PASSWORD_HASH, REDACTED, message)
    if "@" in message:
        for pattern in (_PASSWORD_IN_URL, _PASSWORD_IN_ADDRESS):
            message = re.sub(pattern, rf"\1{REDACTED}", message)
    return message


def _normalize(text: str) -> str:
    """Remove what shells and parsers change: case, white space and escaped line breaks."""
    return "".join(text.replace("\\n", "").replace("\\r", "").lower().split())


@cache
def _encoded_markers() -> tuple[str, ...]:
    encoded_once = [form for marker in _KEY_MARKERS for form in _base64_forms(marker)]
    # Kubernetes Secrets are often encoded twice by mistake.
    encoded_twice = [form for marker in encoded_once for form in _base64_forms(marker)]
    in_hex = [marker.encode().hex() for marker in _KEY_MARKERS]
    return tuple(map(_normalize, (*_KEY_MARKERS, *encoded_once, *encoded_twice, *in_hex)))


@cache
def _marker_pieces() -> frozenset[int]:
    markers = _encoded_markers()
    starts = range(_PIECE_CHARS)
    return frozenset(_pieces(marker[start:])[0] for marker in markers for start in starts)


def _pieces(text: str) -> memoryview:
    """Cut a text into integers, which are much faster to make than strings."""
    data = text.encode("ascii", "replace")
    return memoryview(data)[: len(data) - len(data) % _PIECE_CHARS].cast("I")


def _base64_forms(marker: str) -> list[str]:
    """Return the three forms that the marker can take inside base64-encoded text.

    Base64 encodes groups of three bytes, so the form depends on where in a group the marker starts.
    """
    forms = []
    for offset in range(3):
        rest = marker[offset:].encode()
        # The last character may also depend on the byte that follows the marker.
        forms.append(b2a_base64(rest).decode()[: len(rest) * 8 // 6])
    return forms
