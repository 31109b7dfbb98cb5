"""Tests for streaming encryption and key files."""

import io
import shutil
import subprocess
import threading
from contextlib import suppress
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from dkv._errors import Misconfigured
from dkv._text.redaction import redact
from dkv_services.backup.encryption import (
    AgeIdentity,
    DecryptionError,
    WrongIdentityError,
    decrypting,
    encrypting,
    parse_recipient,
    read_identities,
    read_recipients,
)
from dkv_services.backup.streams import CHUNK_BYTES, Feeder

pytest.importorskip("pyrage")

KEY = AgeIdentity.generate()
OTHER_KEY = AgeIdentity.generate()
DATA = Random(0).randbytes(4 * CHUNK_BYTES)
AGE_BLOCK_BYTES = 64 * 1024 + 16


def encrypt(data: bytes, *keys: AgeIdentity) -> bytes:
    output = io.BytesIO()
    with encrypting(output, [key.recipient for key in keys]) as stream:
        stream.write(data)
    return output.getvalue()


def decrypt(data: bytes, *keys: AgeIdentity) -> bytes:
    with decrypting(io.BytesIO(data), keys) as stream:
        return stream.read()


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, len(DATA)])
def test_only_recipients_can_decrypt(size: int) -> None:
    encrypted = encrypt(DATA[:size], KEY, OTHER_KEY)
    wrong_key = AgeIdentity.generate()
    assert decrypt(encrypted, KEY) == decrypt(encrypted, wrong_key, OTHER_KEY) == DATA[:size]
    for keys in ([], [wrong_key]):
        with pytest.raises(WrongIdentityError, match="--identity"):
            decrypt(encrypted, *keys)


def test_misplaced_public_key_file_is_explained(tmp_path: Path) -> None:
    path = tmp_path / "backup.pub"
    path.write_text(KEY.recipient)
    with pytest.raises(Misconfigured, match="a public key cannot decrypt"):
        read_identities(path)
    with pytest.raises(Misconfigured, match="--recipients-file"):
        parse_recipient(str(path))


def test_truncation_and_modification_are_detected() -> None:
    encrypted = encrypt(DATA, KEY)
    block_ends = range(len(encrypted) - AGE_BLOCK_BYTES, 0, -AGE_BLOCK_BYTES)
    truncated = [encrypted[:end] for end in (0, 30, -1, *block_ends)]
    modified = encrypted[:9_000] + bytes(16) + encrypted[9_016:]
    for damaged in (*truncated, modified, encrypted + b"x"):
        with pytest.raises(DecryptionError, match="corrupt or truncated"):
            decrypt(damaged, KEY)


def test_failure_of_the_last_write_is_reported() -> None:
    output = Mock(write=Mock(side_effect=OSError("disk full")))
    with pytest.raises(OSError, match="disk full"), encrypting(output, [KEY.recipient]) as stream:
        stream.write(b"small")


def test_interrupted_encryption_has_streamed_output_that_does_not_decrypt() -> None:
    output = io.BytesIO()
    with suppress(KeyboardInterrupt), encrypting(output, [KEY.recipient]) as stream:
        stream.write(DATA)
        raise KeyboardInterrupt
    assert output.tell() >= len(DATA) - 2 * CHUNK_BYTES
    with pytest.raises(DecryptionError):
        decrypt(output.getvalue(), KEY)


def test_partial_read_consumes_little_input_and_leaves_no_thread() -> None:
    threads = set(threading.enumerate())
    source = io.BytesIO(encrypt(DATA, KEY))
    with decrypting(source, [KEY]) as stream:
        assert stream.read(10) == DATA[:10]
    assert source.tell() <= 2 * CHUNK_BYTES
    assert set(threading.enumerate()) <= threads


@pytest.mark.ci
@pytest.mark.skipif(not shutil.which("age"), reason="install age")
def test_keys_and_files_are_compatible_with_the_age_tool(tmp_path: Path) -> None:
    def run(*command: str, data: bytes = b"") -> bytes:
        return subprocess.check_output(command, input=data, cwd=tmp_path)

    KEY.save(tmp_path / "ours")
    assert run("age", "-d", "-i", "ours", data=encrypt(DATA, KEY)) == DATA
    run("age-keygen", "-o", "theirs")
    [key] = read_identities(tmp_path / "theirs")
    assert decrypt(run("age", "-r", key.recipient, data=DATA), key) == DATA


def test_private_key_appears_in_no_message(tmp_path: Path) -> None:
    KEY.save(tmp_path / "key")
    with pytest.raises(Misconfigured, match="line 2: a private key is not a recipient") as caught:
        read_recipients(tmp_path / "key")
    assert KEY.secret[-20:] not in f"{caught.value} {KEY!r} {redact(KEY.secret)}"


def test_empty_recipients_file_does_not_turn_encryption_off(tmp_path: Path) -> None:
    (tmp_path / "keys").write_text("# nobody\n\n")
    with pytest.raises(Misconfigured, match="contains no keys"):
        read_recipients(tmp_path / "keys")


def test_oversized_header_is_neither_parsed_nor_written() -> None:
    with pytest.raises(DecryptionError, match="header is too long"):
        decrypt(b"age-encryption.org/v1\n" + b"-> unknown\n\n" * 1_500, KEY)
    assert decrypt(encrypt(DATA, *[OTHER_KEY] * 99, KEY), KEY) == DATA
    with pytest.raises(Misconfigured, match="too many recipients"):
        encrypt(b"", *[KEY] * 101)


def test_abandoned_input_does_not_look_complete() -> None:
    completed: list[bytes] = []
    feeder = Feeder(lambda chunks: completed.append(b"".join(chunks)))
    feeder.feed(b"part", is_last=False)
    feeder.close()
    assert completed == []


@pytest.mark.posix("checks file modes")
def test_identity_file_is_private(tmp_path: Path) -> None:
    KEY.save(tmp_path / "key")
    assert (tmp_path / "key").stat().st_mode & 0o077 == 0


def test_key_file_may_have_a_byte_order_mark_and_windows_line_ends(tmp_path: Path) -> None:
    (tmp_path / "key").write_bytes(f"# mine\r\n{KEY.secret}\r\n".encode("utf-8-sig"))
    assert read_identities(tmp_path / "key") == (KEY,)


@pytest.mark.parametrize(
    ("template", "encoding", "message"),
    [
        ("# public key: {key.recipient} {key.secret}", "utf-8", "lost its line breaks"),
        ("# public key: {key.recipient}\\n{key.secret}", "utf-8", "lost its line breaks"),
        ("# public key: {key.recipient}\n", "utf-8", "a new one cannot decrypt"),
        ("{key.secret}\n", "utf-16", "not UTF-8"),
        ("{key.secret:.50}\n", "utf-8", "not an age identity"),
        ("AGE-SECRET-KEY-PQ-1QQQQ\n", "utf-8", "post-quantum keys are not supported"),
    ],
)
def test_unusable_identity_is_explained_without_advising_a_new_one(
    tmp_path: Path, template: str, encoding: str, message: str
) -> None:
    (tmp_path / "key").write_bytes(template.format(key=KEY).encode(encoding))
    with pytest.raises(Misconfigured, match=message) as caught:
        read_identities(tmp_path / "key")
    assert "keygen" not in str(caught.value)
    assert KEY.secret[20:40] not in str(caught.value)


def test_post_quantum_recipient_is_recognised() -> None:
    with pytest.raises(Misconfigured, match="post-quantum keys are not supported"):
        parse_recipient("age1pq1qqqq")
