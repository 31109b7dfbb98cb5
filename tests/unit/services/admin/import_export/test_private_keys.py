"""Recognising the files that hold a private key. The keys here are made up."""

import json
from base64 import b64encode, encodebytes

import pytest

from dkv_services.admin.import_export.private_keys import holds_private_key


def _pem(label: str, headers: str = "") -> str:
    return f"-----BEGIN {label}-----\n{headers}{'QUJD' * 16}\n-----END {label}-----\n"


KEY = _pem("PRIVATE KEY")
TEXTS = {
    "dkv": "# A comment\n" + _pem("DKV SECRET KEY"),
    "after a certificate": _pem("CERTIFICATE") + _pem("EC PRIVATE KEY"),
    "encrypted": _pem("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\n\n"),
    "OpenSSH": _pem("OPENSSH PRIVATE KEY"),
    "SSH2": "---- BEGIN SSH2 ENCRYPTED PRIVATE KEY ----\r\nQUJD",
    "PuTTY": "PuTTY-User-Key-File-3: ssh-ed25519\n",
    "PGP": _pem("PGP PRIVATE KEY BLOCK", "\n"),
    "age": "# public key: age1abc\nAGE-SECRET-KEY-1" + "QZ" * 29,
    "JSON": json.dumps({"type": "service_account", "private_key": KEY}),
    "YAML": "key: |\n  " + KEY.replace("\n", "\n  "),
    "one line": "KEY=" + KEY.replace("\n", " "),
    "Kubernetes": "data:\n  tls.key: " + b64encode(KEY.encode()).decode(),
    "wrapped Base64": encodebytes(("#" * 40 + KEY).encode()).decode(),
    "JWK": json.dumps({"kty": "OKP", "d": "A" * 43}),
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("kind", TEXTS)
def test_private_key_is_recognised(kind: str, encoding: str) -> None:
    assert holds_private_key(TEXTS[kind].encode(encoding))


def test_private_key_in_der_is_recognised() -> None:
    assert holds_private_key(bytes.fromhex("302e020100300506032b657004220420") + b"k" * 32)


@pytest.mark.parametrize(
    "start", ["3082052d305706092a864886f70d01050d", "308204ea301c060a2a864886f70d010c0103"]
)
def test_encrypted_private_key_in_der_is_recognised(start: str) -> None:
    assert holds_private_key(bytes.fromhex(start) + b"k" * 32)


@pytest.mark.parametrize(
    "text",
    [
        _pem("CERTIFICATE"),
        _pem("DKV CERTIFICATE") + _pem("DKV AUTHORITY"),
        _pem("PUBLIC KEY") + _pem("PGP PUBLIC KEY BLOCK"),
        "tls.crt: " + b64encode(_pem("CERTIFICATE").encode()).decode(),
        json.dumps({"kty": "OKP", "x": "A" * 43}),
        "Private key\n-----------\n\nIt starts with `-----BEGIN PRIVATE KEY-----`.\n",
        "An identity starts with AGE-SECRET-KEY-1.",
        "",
    ],
)
def test_public_file_is_not_taken_for_a_key(text: str) -> None:
    assert not holds_private_key(text.encode())
