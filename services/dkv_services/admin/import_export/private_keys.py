"""Recognises files that hold a private key, which the import of a directory must not publish."""

import re

from dkv._redaction import contains_secret_key

# Each pattern starts with fixed text, which makes the search fast.
_KEYS_IN_TEXT = tuple(
    re.compile(pattern, re.DOTALL)
    for pattern in (
        # PEM and its relatives: dkv, TLS, OpenSSH, SSH2 and PGP. A line break or data must follow,
        # perhaps escaped as in JSON, so that a sentence may mention the header.
        rb"BEGIN [A-Z0-9 ]{0,40}(?:PRIVATE|SECRET) KEY(?: BLOCK)? ?-{4,5}"
        rb"(?:[ \t]{0,80}[\r\n\\]|.{0,200}?[A-Za-z0-9+/]{20})",
        rb"AGE-(?:SECRET-KEY|PLUGIN)-(?:[A-Z0-9-]{1,40}-)?1[A-Z0-9]{8}",
        rb"PuTTY-User-Key-File-\d: ",
    )
)
# A DER sequence that starts with a small version number: PKCS #1, #8 or #12, or an EC key.
_KEY_IN_DER = re.compile(
    rb"\x30(?:[\x20-\x7f]|\x80|\x81.|\x82..)\x02\x01(?:\x00[\x02\x30]|\x01[\x04\x30]|\x03\x30)",
    re.DOTALL,
)
# An encrypted PKCS #8 key starts with the identifier of a password scheme, from PKCS #5 or #12.
_ENCRYPTED_KEY_IN_DER = re.compile(
    rb"\x30(?:\x81.|\x82..)\x30\x81?.\x06.\x2a\x86\x48\x86\xf7\x0d\x01[\x05\x0c]", re.DOTALL
)
_PRIVATE_PART_OF_JWK = re.compile(rb'"d"\s{0,80}:\s{0,80}"[\w-]{40}')
_ENCODED_DATA = re.compile(rb"[A-Za-z0-9+/]{40,}")


def holds_private_key(content: bytes) -> bool:
    """Return whether a file has a private key anywhere in it, even an encrypted or encoded one."""
    if _KEY_IN_DER.match(content) or _ENCRYPTED_KEY_IN_DER.match(content):
        return True
    # Without its null bytes, ASCII text is the same in UTF-16 as in UTF-8.
    text = content.replace(b"\0", b"")
    if any(pattern.search(text) for pattern in _KEYS_IN_TEXT):
        return True
    if b'"kty"' in text and _PRIVATE_PART_OF_JWK.search(text):
        return True
    # Kubernetes Secrets and kubeconfig files hold whole key files in Base64.
    encoded = b"".join(_ENCODED_DATA.findall(text))
    return bool(encoded) and contains_secret_key(encoded.decode())
