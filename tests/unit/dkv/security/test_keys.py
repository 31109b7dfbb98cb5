"""Tests for the format, permissions and encryption of secret key files."""

import stat
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgpack
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from nacl import exceptions, pwhash

from dkv._errors import ExitCode
from dkv._security.armor import decode_pem, encode_pem
from dkv._security.errors import CertificateError
from dkv._security.files import MAX_FILE_BYTES, is_exposed
from dkv._security.identity import CURVE_KEY_KIND
from dkv._security.secrets import KeyRecord, is_encrypted, read_secret
from dkv_services.certs.writing import create_file, write_secret

SECRET = bytes(range(32))
PASSPHRASE = "correct horse"
KEY_PEM_LABEL = "DKV SECRET KEY"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "anna.key"


def assert_rejected(path: Path, passphrase: str | None = None, kind: str = CURVE_KEY_KIND) -> str:
    with pytest.raises(CertificateError) as caught:
        read_secret(path, kind, passphrase)
    assert caught.value.exit_code is ExitCode.CERTIFICATE
    assert SECRET.hex() not in str(caught.value)
    return str(caught.value)


def write_record(path: Path, record: Any) -> Path:
    path.unlink(missing_ok=True)
    create_file(path, encode_pem(KEY_PEM_LABEL, msgpack.packb(record), ()), 0o600)
    return path


def create_encrypted_record(path: Path) -> KeyRecord:
    write_secret(path, CURVE_KEY_KIND, SECRET, PASSPHRASE)
    (blob,) = decode_pem(KEY_PEM_LABEL, path.read_bytes(), "")
    return KeyRecord(*msgpack.unpackb(blob))


@pytest.mark.posix("needs file modes")
def test_key_round_trips_through_private_file(path: Path) -> None:
    write_secret(path, CURVE_KEY_KIND, SECRET, None)
    assert read_secret(path, CURVE_KEY_KIND) == SECRET
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert not is_encrypted(path)


@pytest.mark.parametrize(
    ("owner", "allowed"),
    [(1000, {0o400, 0o600, 0o700}), (0, {0o400, 0o600, 0o700, 0o440, 0o640, 0o740})],
)
def test_group_may_read_key_only_if_root_owns_it(owner: int, allowed: set[int]) -> None:
    """Orchestrators mount secrets as owned by root and readable by the service's group."""
    modes = [
        user << 6 | group << 3 | other
        for user in (4, 6, 7)
        for group in range(8)
        for other in range(8)
    ]
    assert {mode for mode in modes if not is_exposed(0o100000 | mode, owner)} == allowed


@pytest.mark.parametrize("mode", [0o604, 0o620, 0o602, 0o610, 0o601, 0o644, 0o444, 0o777])
@pytest.mark.posix("needs file modes")
def test_key_accessible_to_others_is_rejected(path: Path, mode: int) -> None:
    write_secret(path, CURVE_KEY_KIND, SECRET, None)
    path.chmod(mode)
    assert "chmod 600" in assert_rejected(path)


def test_existing_file_is_not_overwritten(path: Path) -> None:
    write_secret(path, CURVE_KEY_KIND, SECRET, None)
    before = path.read_bytes()
    with pytest.raises(CertificateError, match="already exists"):
        write_secret(path, CURVE_KEY_KIND, bytes(32), None)
    assert path.read_bytes() == before


def test_key_of_wrong_kind_is_rejected(path: Path) -> None:
    write_secret(path, "authority", SECRET, None)
    assert "'authority'" in assert_rejected(path)


def test_truncated_key_is_rejected(path: Path) -> None:
    write_secret(path, CURVE_KEY_KIND, SECRET, None)
    content = path.read_bytes()
    for size in range(len(content) - 1):  # The final newline is optional.
        path.write_bytes(content[:size])
        assert_rejected(path)


@pytest.mark.ci
def test_encrypted_key_requires_correct_passphrase(path: Path) -> None:
    write_secret(path, CURVE_KEY_KIND, SECRET, PASSPHRASE)
    assert is_encrypted(path)
    assert SECRET not in decode_pem(KEY_PEM_LABEL, path.read_bytes(), "")[0]
    assert read_secret(path, CURVE_KEY_KIND, PASSPHRASE) == SECRET
    assert "wrong passphrase" in assert_rejected(path, "wrong")
    assert "no passphrase was provided" in assert_rejected(path)


@pytest.mark.ci
def test_encryption_uses_random_salt(path: Path) -> None:
    first = create_encrypted_record(path)
    second = create_encrypted_record(path.with_name("other.key"))
    assert first.salt != second.salt
    assert first.payload != second.payload


def test_tampered_ciphertext_is_rejected(path: Path) -> None:
    record = create_encrypted_record(path)
    ciphertext = bytearray(record.payload)
    ciphertext[-1] ^= 1
    record = record._replace(payload=bytes(ciphertext))
    assert_rejected(write_record(path, record), PASSPHRASE)


@pytest.mark.ci
def test_lack_of_memory_is_not_blamed_on_the_passphrase(path: Path) -> None:
    write_secret(path, CURVE_KEY_KIND, SECRET, PASSPHRASE)
    with patch("dkv._security.secrets.derive_encryption_key", side_effect=exceptions.RuntimeError):
        assert "memory limit" in assert_rejected(path, PASSPHRASE)


def test_oversized_file_is_rejected(path: Path) -> None:
    create_file(path, bytes(MAX_FILE_BYTES + 1), 0o600)
    assert "too large" in assert_rejected(path)


CORRUPT = "is corrupt"
INVALID_MEMORY_COST = "bytes of memory"
DECRYPTION_FAILED = "wrong passphrase"


@pytest.mark.ci
@pytest.mark.parametrize(
    ("field", "value", "message"),
    [
        ("ops", pwhash.argon2id.OPSLIMIT_SENSITIVE + 1, CORRUPT),
        ("ops", 2**63, CORRUPT),
        ("ops", -1, CORRUPT),
        ("ops", True, CORRUPT),
        ("ops", "9", CORRUPT),
        ("ops", 1.5, CORRUPT),
        ("memory", pwhash.argon2id.MEMLIMIT_SENSITIVE + 1, INVALID_MEMORY_COST),
        ("memory", 2**40, INVALID_MEMORY_COST),
        ("memory", 2**64 - 1, INVALID_MEMORY_COST),
        ("memory", 0, INVALID_MEMORY_COST),
        ("memory", -1, INVALID_MEMORY_COST),
        ("memory", 1, DECRYPTION_FAILED),
        ("memory", None, CORRUPT),
        ("salt", b"", DECRYPTION_FAILED),
        ("salt", bytes(17), DECRYPTION_FAILED),
        ("salt", "text", DECRYPTION_FAILED),
        ("salt", None, DECRYPTION_FAILED),
        ("payload", b"", DECRYPTION_FAILED),
        ("payload", bytes(39), DECRYPTION_FAILED),
        ("payload", bytes(1_000), DECRYPTION_FAILED),
        ("payload", "text", "does not contain a supported curve key"),
        ("kind", b"curve", "does not contain a supported curve key"),
        ("kind", None, "does not contain a supported curve key"),
        ("version", 2, "does not contain a supported curve key"),
        ("version", None, "does not contain a supported curve key"),
    ],
)
def test_crafted_key_record_is_rejected(path: Path, field: str, value: Any, message: str) -> None:
    record = create_encrypted_record(path)
    record = record._replace(**{field: value})
    assert message in assert_rejected(write_record(path, record), PASSPHRASE)


@pytest.mark.parametrize("size", [0, 31, 33, 1_000])
def test_key_of_wrong_length_is_rejected(path: Path, size: int) -> None:
    assert "is corrupt" in assert_rejected(
        write_record(path, [1, CURVE_KEY_KIND, 0, 0, b"", bytes(size)])
    )


def test_non_key_file_is_rejected(path: Path) -> None:
    assert "does not exist" in assert_rejected(path)
    assert "cannot read" in assert_rejected(path.parent)
    path.write_bytes(b"\xff" * 100)
    path.chmod(0o600)
    assert "is not UTF-8 text" in assert_rejected(path)
    for data in (b"", b"hello", encode_pem("DKV CERTIFICATE", b"x", ())):
        path.write_bytes(data)
        path.chmod(0o600)
        assert "not a dkv private key file" in assert_rejected(path)
    path.write_bytes(encode_pem(KEY_PEM_LABEL, b"x", ()) * 2)
    assert "not a dkv private key file" in assert_rejected(path)
    path.write_bytes(b"x" * 5_000)
    assert "too large" in assert_rejected(path)


MSGPACK = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.text(max_size=9)
    | st.binary(max_size=40)
    | st.sampled_from((1, CURVE_KEY_KIND, 0, SECRET)),
    lambda inner: st.lists(inner, max_size=7) | st.dictionaries(st.integers(0, 9), inner),
    max_leaves=12,
)


@pytest.mark.ci
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(
    MSGPACK.map(lambda record: encode_pem(KEY_PEM_LABEL, msgpack.packb(record), ()))
    | st.binary(min_size=1, max_size=200).map(lambda blob: encode_pem(KEY_PEM_LABEL, blob, ()))
    | st.binary(max_size=200)
)
def test_fuzzed_key_file_raises_only_certificate_error(path: Path, data: bytes) -> None:
    path.unlink(missing_ok=True)
    create_file(path, data, 0o600)
    with suppress(CertificateError):
        assert len(read_secret(path, CURVE_KEY_KIND)) == 32
