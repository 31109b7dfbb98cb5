"""Recognises values that hold a private key, which must not be published by accident."""

import re
from binascii import a2b_base64

from dkv._text.redaction import contains_secret_key

PRIVATE_KEY_REASON = "holds a private key; to store it anyway, add --private-keys"

_WIREGUARD_KEY = rb"[\"' \t]{0,80}[=:][\"' \t]{0,80}[A-Za-z0-9+/]{43}="
# Each pattern starts with fixed text, which makes the search fast.
_KEYS_IN_TEXT = tuple(
    re.compile(pattern, re.DOTALL)
    for pattern in (
        # PEM and its relatives: dkv, TLS, OpenSSH, SSH2 and PGP. Data or a header must follow, so
        # that a sentence may mention the first line, and a template may have a placeholder.
        rb"BEGIN [A-Z0-9 ]{0,40}(?:PRIVATE|SECRET) KEY(?: BLOCK)? ?-{4,5}(?:"
        rb"[ \t]{0,80}[\r\n]\s{0,80}(?:[A-Za-z0-9+/=]{4,80}(?:[\r\n\"]|$)|[A-Z][\w-]{1,40}: )"
        rb"|(?:(?!-----END).){0,200}?[A-Za-z0-9+/]{20})",
        rb"AGE-(?:SECRET-KEY|PLUGIN)-(?:[A-Z0-9-]{1,40}-)?1[A-Z0-9]{8}",
        rb"PuTTY-User-Key-File-\d: ",
        rb"rivate[-_]?[Kk]ey" + _WIREGUARD_KEY,
        rb"RIVATE[-_]?KEY" + _WIREGUARD_KEY,
    )
)
_SEQUENCE = rb"\x30(?:[\x20-\x80]|\x81.|\x82..|\x83...)"
_PKCS = rb"\x2a\x86\x48\x86\xf7\x0d\x01"  # The start of an object identifier.
_BINARY_KEY = re.compile(
    b"|".join(
        (
            # A DER sequence that starts with a version: PKCS #1 or #8, or an EC key.
            _SEQUENCE + rb"\x02\x01(?:\x00[\x02\x30]|\x01\x04[\x14-\x48]|\x01\x02[\x81\x82])",
            # The second version of PKCS #8, and not the parameters of a curve.
            _SEQUENCE + rb"\x02\x01\x01\x30(?!.\x06\x07\x2a\x86\x48\xce\x3d\x01)",
            # Encrypted PKCS #8 starts with a password scheme, from PKCS #5 or #12.
            _SEQUENCE + rb"\x30\x81?.\x06." + _PKCS + rb"[\x05\x0c]",
            # PKCS #12 with a bag for a key. A trust store has only certificates.
            _SEQUENCE + rb"\x02\x01\x03\x30.*?" + _PKCS + rb"\x0c\x0a\x01[\x01\x02\x05]",
            # A Java keystore that starts with a key, or has one of its protected keys later.
            rb"(?:\xfe\xed\xfe\xed|\xce{4})\0\0\0[\x01\x02].{4}(?:\0\0\0[\x01\x03]"
            rb"|.*?(?:\x2b\x06\x01\x04\x01\x2a\x02[\x11\x13]\x01|SealedObjectForKeyProtector))",
            # PGP's secret-key packet: its tag and length, version, time, algorithm and key.
            rb"(?:[\x94\xc5].|[\x95\xc5]..)(?:[\x05\x06].{5}\0\0|\x04.{4}"
            rb"(?:[\x01-\x03\x10\x11][\x03-\x20][\0\xfd-\xff]|[\x12\x13\x16][\x05-\x0a][\x2a\x2b]))",
        )
    ),
    re.DOTALL,
)
# These fields may be in JSON, in a string of JSON, or in YAML.
_TYPE_OF_JWK = re.compile(rb"kty[\\\"']{0,8}\s{0,80}:")
_PRIVATE_PART_OF_JWK = re.compile(
    rb"(?<![\w-])(?:d|k|priv)[\\\"']{0,8}\s{0,80}:(?:\s{0,80}[>|]-?)?\s{0,80}[\\\"']{0,8}[\w-]{22}"
)
_ESCAPED_LINE_BREAK = re.compile(rb"\\{1,4}[rn]")
# Searching a text whose characters of Base64 have all become "A" is many times faster.
_BASE64_TO_A = re.sub(rb"[A-Za-z0-9+/]", b"A", bytes(range(256)))
_RUN_START = b"A" * 40  # No key is shorter, and neither are its lines.
_RUN = re.compile(rb"(?:A{40,}+\s*+)++A*+")  # It may be wrapped and indented.
# A Kubernetes Secret may hold a kubeconfig file, which holds a key file.
_MAX_ENCODINGS = 3


def holds_private_key(content: bytes) -> bool:
    """Return whether a file has a private key anywhere in it, even an encrypted or encoded one."""
    return _holds_key(content, _MAX_ENCODINGS)


def _holds_key(content: bytes, encodings: int) -> bool:
    if _BINARY_KEY.match(content):
        return True
    # Without its null bytes, ASCII text is the same in UTF-16 as in UTF-8.
    text = content.replace(b"\0", b"")
    if b"\\" in text:
        text = _ESCAPED_LINE_BREAK.sub(b"\n", text).replace(b"\\/", b"/")
    for pattern in _KEYS_IN_TEXT:
        if pattern.search(text):
            return True
    if _TYPE_OF_JWK.search(text) and _PRIVATE_PART_OF_JWK.search(text):
        return True
    shape = text.translate(_BASE64_TO_A)
    if not encodings or _RUN_START not in shape:
        return False
    runs = [b"".join(text[run.start() : run.end()].split()) for run in _RUN.finditer(shape)]
    decoded = list(map(_decode, runs))
    if any(_holds_key(data, encodings - 1) for data in decoded):
        return True
    # This finds the most common keys in hex too, and in the middle of a run. But it would take a
    # mere mention for a key.
    unread = [run for run, data in zip(runs, decoded, strict=True) if b"KEY-" not in data]
    return bool(unread) and contains_secret_key(b"".join(unread).decode())


def _decode(run: bytes) -> bytes:
    """Decode Base64 that has lost its padding, or has taken in the next word."""
    return a2b_base64(run + b"A" * (-len(run) % 4))
