"""Tests for parsing and verifying certificates and trust files."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import msgpack
import pytest
import zmq
from hypothesis import given
from hypothesis import strategies as st
from nacl.signing import SigningKey
from zmq.utils import z85

from dkv._errors import Code
from dkv._limits import INT_MAX
from dkv._security.armor import encode_pem
from dkv._security.certificate import (
    CERTIFICATE_PEM_LABEL,
    ROLES,
    SIGNATURE_PREFIX,
    Certificate,
    decode_certificate,
    read_certificate,
)
from dkv._security.errors import CertificateError
from dkv._security.expiry import describe_expiry
from dkv._security.identity import CURVE_KEY_KIND, load_identity, load_node_certificates
from dkv._security.secrets import CurvePair, derive_curve_pair
from dkv._security.trust_file import (
    AUTHORITY_PEM_LABEL,
    AUTHORITY_SIGNATURE_PREFIX,
    Trust,
    read_trust,
)
from dkv_services.certs.authority import DAY_S, Authority
from dkv_services.certs.writing import generate_curve_pair, write_secret

NOW_S = 1_800_000_000
CA_SECRET_KEY = bytes(range(32))
AUTHORITY = Authority(CA_SECRET_KEY)
OTHER_AUTHORITY = Authority(bytes(32))
KEY_PAIR = derive_curve_pair(b"\7" * 32)
TRUST = AUTHORITY.create_trust(NOW_S, 3_650)
CERTIFICATE = AUTHORITY.certify("anna", KEY_PAIR.public, "writer", NOW_S * 1_000 + 5, 365)


def assert_rejected(call: Callable[..., object], *args: object) -> CertificateError:
    with pytest.raises(CertificateError) as caught:
        call(*args)
    return caught.value


def sign(body: object, prefix: bytes = SIGNATURE_PREFIX) -> bytes:
    packed = bytes(msgpack.packb(body))
    return bytes(SigningKey(CA_SECRET_KEY).sign(prefix + packed).signature) + packed


def one_bit_flips(data: bytes) -> list[bytes]:
    flips = []
    for bit in range(8 * len(data)):
        changed = bytearray(data)
        changed[bit // 8] ^= 1 << bit % 8
        flips.append(bytes(changed))
    return flips


@pytest.mark.parametrize("role", ROLES)
def test_certificate_round_trip(role: str) -> None:
    certificate = AUTHORITY.certify("n1", KEY_PAIR.public, role, NOW_S * 1_000 + 5, 365)
    parsed = read_certificate(certificate.text, TRUST.authority_keys)
    assert parsed == certificate
    assert (parsed.name, parsed.curve_key, parsed.role) == ("n1", KEY_PAIR.public, role)
    assert parsed.not_before <= NOW_S < parsed.not_after == NOW_S + 365 * DAY_S
    assert parsed.serial == NOW_S * 1_000 + 5


def test_any_bit_flip_in_signed_data_is_rejected() -> None:
    for blob in one_bit_flips(CERTIFICATE.blob):
        assert_rejected(decode_certificate, blob, TRUST.authority_keys, "test")


@pytest.mark.ci
def test_bit_flip_in_pem_text_is_rejected_or_harmless() -> None:
    accepted_count = 0
    for text in one_bit_flips(CERTIFICATE.text):
        try:
            assert read_certificate(text, TRUST.authority_keys) == CERTIFICATE
            accepted_count += 1
        except CertificateError:
            pass
    # Only flips in the leading comments and in line breaks may go unnoticed.
    comment_bits = 8 * (CERTIFICATE.text.index(b"-----BEGIN") + 1)
    newline_bits = 8 * CERTIFICATE.text.count(b"\n")
    assert accepted_count <= comment_bits + newline_bits


def test_truncated_certificate_is_rejected() -> None:
    for size in range(len(CERTIFICATE.blob)):
        assert_rejected(decode_certificate, CERTIFICATE.blob[:size], TRUST.authority_keys, "test")


def test_trailing_bytes_are_rejected() -> None:
    assert_rejected(decode_certificate, CERTIFICATE.blob + b"\0", TRUST.authority_keys, "test")


def test_certificate_of_another_ca_is_rejected() -> None:
    foreign = OTHER_AUTHORITY.certify("anna", KEY_PAIR.public, "admin", NOW_S * 1_000, 365)
    error = assert_rejected(TRUST.verify_certificate, foreign.text, "a.cert", NOW_S, ROLES)
    assert error.code is Code.CERTIFICATE_REFUSED
    assert "a.cert is not signed by this cluster's CA" in str(error)


def test_trust_file_signature_is_invalid_for_certificates() -> None:
    body = [2, "anna", KEY_PAIR.public, "admin", 0, INT_MAX, 1]
    assert decode_certificate(sign(body), TRUST.authority_keys, "test").role == "admin"
    assert_rejected(
        decode_certificate, sign(body, AUTHORITY_SIGNATURE_PREFIX), TRUST.authority_keys, "test"
    )


@pytest.mark.parametrize(
    "body",
    [
        [2, "anna", KEY_PAIR.public, "root", 0, 1, 1],
        [2, "../anna", KEY_PAIR.public, "admin", 0, 1, 1],
        [2, "anna", KEY_PAIR.public[:31], "admin", 0, 1, 1],
        [2, "anna", "k" * 32, "admin", 0, 1, 1],
        [2, "anna", KEY_PAIR.public, ["admin"], 0, 1, 1],
        [2, "anna", KEY_PAIR.public, "admin", -1, 1, 1],
        [2, "anna", KEY_PAIR.public, "admin", 0, 2**63, 1],
        [2, "anna", KEY_PAIR.public, "admin", 0, 1, True],
        [2, "anna", KEY_PAIR.public, "admin", 0, 1],
        [2, "anna", KEY_PAIR.public, "admin", 0, 1, 1, 1],
        [3, "anna", KEY_PAIR.public, "admin", 0, 1, 1],
        [2, "a:b", KEY_PAIR.public, "node", 0, 1, 1],
        {"version": 1},
        [],
        7,
        None,
    ],
    ids=repr,
)
def test_signed_certificate_with_invalid_fields_is_rejected(body: object) -> None:
    assert_rejected(decode_certificate, sign(body), TRUST.authority_keys, "test")


@pytest.mark.parametrize("name", ["", "../x", "a b", "a\x1b[2J", "x" * 64])
def test_ca_rejects_invalid_name(name: str) -> None:
    with pytest.raises(Exception, match="name"):
        AUTHORITY.certify(name, KEY_PAIR.public, "writer", 0, 1)


def test_ca_rejects_unknown_role() -> None:
    assert "root" in str(assert_rejected(AUTHORITY.certify, "anna", KEY_PAIR.public, "root", 0, 1))


def test_text_must_contain_exactly_one_certificate() -> None:
    text = CERTIFICATE.text + CERTIFICATE.text
    assert "2 dkv certificates" in str(
        assert_rejected(read_certificate, text, TRUST.authority_keys)
    )
    assert_rejected(read_certificate, b"", TRUST.authority_keys)
    assert_rejected(read_certificate, TRUST.text, TRUST.authority_keys)


def test_oversized_text_is_rejected() -> None:
    text = b"# " + b"x" * 4_096 + b"\n" + CERTIFICATE.text
    assert "exceeds the size limit" in str(
        assert_rejected(read_certificate, text, TRUST.authority_keys)
    )


def test_validity_period_is_inclusive() -> None:
    for now_s in (CERTIFICATE.not_before, CERTIFICATE.not_after):
        assert TRUST.verify_certificate(CERTIFICATE.text, "test", now_s, ROLES) == CERTIFICATE


def test_expired_certificate_is_rejected() -> None:
    error = assert_rejected(
        TRUST.verify_certificate, CERTIFICATE.text, "test", CERTIFICATE.not_after + 1, ROLES
    )
    assert "expired on" in str(error)
    assert error.code is Code.CERTIFICATE_EXPIRED


def test_slow_clock_does_not_invalidate_certificate() -> None:
    """A clock can be years behind after a boot. It is then taken to show the time of issue."""
    server_cert = issue_server_certificate()
    trust = TRUST._replace(server_certificates=(server_cert,))
    for clock_s in (0, NOW_S - 9 * 365 * DAY_S, NOW_S - DAY_S):
        assert trust.verify_certificate(CERTIFICATE.text, "test", clock_s, ROLES) == CERTIFICATE
        assert trust.verify_server(server_cert.text, server_cert.curve_key, clock_s) == server_cert


def test_postdated_certificate_is_rejected_until_valid() -> None:
    body = [2, "anna", KEY_PAIR.public, "admin", NOW_S + DAY_S, NOW_S + 9 * DAY_S, NOW_S * 1_000]
    certificate = decode_certificate(sign(body), TRUST.authority_keys, "test")
    error = assert_rejected(TRUST.verify_certificate, certificate.text, "test", NOW_S, ROLES)
    assert "is not valid before" in str(error)
    assert error.code is Code.CERTIFICATE_EXPIRED
    assert TRUST.verify_certificate(certificate.text, "test", NOW_S + DAY_S, ROLES) == certificate


def test_expired_ca_invalidates_its_certificates() -> None:
    trust = AUTHORITY.create_trust(NOW_S, 1)
    error = assert_rejected(
        trust.verify_certificate, CERTIFICATE.text, "test", NOW_S + 2 * DAY_S, ROLES
    )
    assert error.code is Code.CERTIFICATE_EXPIRED
    assert "a CA that expired on" in str(error)


def test_expiry_warning_starts_30_days_ahead() -> None:
    assert describe_expiry(NOW_S + 30 * DAY_S + 1, NOW_S) is None
    assert describe_expiry(NOW_S + 30 * DAY_S, NOW_S) == "expires on 2027-02-14 (in 30 days)"
    assert describe_expiry(NOW_S - 1, NOW_S) == "expired on 2027-01-15"


@pytest.mark.parametrize("role", ["node", "server"])
def test_client_rejects_node_and_server_certificates(tmp_path: Path, role: str) -> None:
    files = write_identity_files(tmp_path, role)
    assert load_identity(*files, NOW_S, roles=(role,)).certificate.role == role
    error = assert_rejected(load_identity, *files, NOW_S)
    assert f"has role {role}" in str(error)
    assert error.code is Code.CERTIFICATE_REFUSED


def test_mismatched_key_is_rejected(tmp_path: Path) -> None:
    cert, key, trust = write_identity_files(tmp_path, "writer")
    assert load_identity(cert, key, trust, NOW_S).pair == KEY_PAIR
    other = tmp_path / "other.key"
    write_secret(other, CURVE_KEY_KIND, generate_curve_pair().secret, None)
    error = assert_rejected(load_identity, cert, other, trust, NOW_S)
    assert "does not match certificate" in str(error)


def write_identity_files(
    directory: Path, role: str, pair: CurvePair = KEY_PAIR
) -> tuple[Path, Path, Path]:
    certificate = AUTHORITY.certify("anna", pair.public, role, NOW_S * 1_000, 365)
    cert = directory / "anna.cert"
    key = directory / "anna.key"
    trust = directory / "trust"
    cert.write_bytes(certificate.text)
    trust.write_bytes(TRUST.text)
    write_secret(key, CURVE_KEY_KIND, pair.secret, None)
    return cert, key, trust


def issue_server_certificate(
    name: str = "server", at_s: int = NOW_S, days: int = 365
) -> Certificate:
    return AUTHORITY.certify(name, generate_curve_pair().public, "server", at_s * 1_000, days)


def test_trust_file_round_trip() -> None:
    trust = TRUST._replace(
        server_certificates=(issue_server_certificate(), issue_server_certificate())
    )
    assert read_trust(trust.text, "test") == trust


def test_servers_are_pinned_newest_first() -> None:
    old = issue_server_certificate(at_s=NOW_S - DAY_S, days=30)
    new = issue_server_certificate(at_s=NOW_S)
    trust = read_trust(TRUST._replace(server_certificates=(old, new)).text, "test")
    assert trust.server_keys == (new.curve_key, old.curve_key)


def test_presented_server_certificate_counts_instead_of_the_pin() -> None:
    pin = issue_server_certificate(days=1)
    key = pin.curve_key
    trust = TRUST._replace(server_certificates=(pin,))
    later_s = NOW_S + 2 * DAY_S
    renewed = AUTHORITY.certify("server", key, "server", later_s * 1_000, 1)
    assert trust.verify_server(renewed.text, key, later_s) == renewed
    error = assert_rejected(trust.verify_server, pin.text, key, later_s)
    assert error.code is Code.CERTIFICATE_EXPIRED
    assert_rejected(trust.verify_server, renewed.text, KEY_PAIR.public, later_s)
    assert_rejected(trust.verify_server, CERTIFICATE.text, KEY_PAIR.public, later_s)
    assert_rejected(trust.verify_server, b"", key, later_s)


def test_each_certificate_depends_on_the_dates_of_its_own_ca() -> None:
    authorities = (OTHER_AUTHORITY.self_sign(NOW_S, 9), AUTHORITY.self_sign(NOW_S, 1))
    trust = read_trust(TRUST._replace(authorities=authorities).text, "test")
    new = OTHER_AUTHORITY.certify("anna", KEY_PAIR.public, "client", NOW_S * 1_000, 9)
    later_s = NOW_S + 2 * DAY_S
    assert trust.verify_certificate(CERTIFICATE.text, "", NOW_S, ROLES).issuer == AUTHORITY.public
    assert trust.verify_certificate(new.text, "", later_s, ROLES).issuer == OTHER_AUTHORITY.public
    assert_rejected(trust.verify_certificate, CERTIFICATE.text, "", later_s, ROLES)


def test_refusal_of_an_unknown_format_does_not_suggest_its_role(tmp_path: Path) -> None:
    """The role may have meant less in that format, so copying it could widen the access."""
    blob = sign([1, "anna", KEY_PAIR.public, "writer", 0, INT_MAX, 1], b"dkv certificate 1\0")
    cert, key, trust = write_identity_files(tmp_path, "writer")
    cert.write_bytes(encode_pem(CERTIFICATE_PEM_LABEL, blob, ()))
    error = assert_rejected(load_identity, cert, key, trust, NOW_S)
    assert error.code is Code.CERTIFICATE_REFUSED
    assert "--role" not in str(error)


def test_node_certificate_in_trust_file_pins_no_server_key() -> None:
    node = AUTHORITY.certify("n1", KEY_PAIR.public, "node", NOW_S * 1_000, 365)
    assert read_trust(TRUST.text + node.text, "test").server_keys == ()


def test_trust_file_with_server_of_another_ca_is_rejected() -> None:
    foreign = OTHER_AUTHORITY.certify("server", KEY_PAIR.public, "server", NOW_S * 1_000, 365)
    assert_rejected(read_trust, TRUST.text + foreign.text, "test")


def trust_text(authority_blob: bytes) -> bytes:
    return TRUST._replace(authorities=(TRUST.authorities[0]._replace(blob=authority_blob),)).text


@pytest.mark.ci
def test_any_bit_flip_in_ca_block_is_rejected() -> None:
    for blob in one_bit_flips(TRUST.authorities[0].blob):
        text = trust_text(blob)
        assert_rejected(read_trust, text, "test")


def test_concatenation_of_trust_files_is_rejected() -> None:
    foreign = OTHER_AUTHORITY.create_trust(NOW_S, 3_650)
    assert_rejected(read_trust, TRUST.text + foreign.text, "test")


@pytest.mark.parametrize("times", [(-1, NOW_S), (0, 2**63), (-(2**62), -(2**61))], ids=repr)
def test_ca_with_out_of_range_times_is_rejected(times: tuple[int, int]) -> None:
    """A trust file is self-signed, so a valid signature does not make its fields trustworthy."""
    blob = sign([1, AUTHORITY.public, *times], AUTHORITY_SIGNATURE_PREFIX)
    assert_rejected(read_trust, trust_text(blob), "test")


def test_load_node_certificates_returns_newest_per_node(
    tmp_path: Path,
) -> None:
    def write(file: str, certificate: Certificate) -> Certificate:
        (tmp_path / file).write_bytes(certificate.text)
        return certificate

    def issue_node_certificate(
        name: str, at_s: int, days: int = 365, issuer: Authority = AUTHORITY
    ) -> Certificate:
        return issuer.certify(name, generate_curve_pair().public, "node", at_s * 1_000, days)

    write("old.cert", issue_node_certificate("n1", NOW_S - DAY_S))
    newest = write("new.cert", issue_node_certificate("n1", NOW_S))
    expired = write("expired.cert", issue_node_certificate("n2", NOW_S - 9 * DAY_S, days=1))
    write("foreign.cert", issue_node_certificate("n3", NOW_S, issuer=OTHER_AUTHORITY))
    write("client.cert", AUTHORITY.certify("n4", KEY_PAIR.public, "admin", NOW_S * 1_000, 9))
    (tmp_path / "junk.cert").write_bytes(b"\xff")
    certificates, errors = load_node_certificates(tmp_path, TRUST)
    assert certificates == {"n1": newest, "n2": expired}, "expired certificates must be included"
    assert [Path(error.partition(" ")[0]).name for error in errors] == [
        "foreign.cert",
        "junk.cert",
    ]


MALFORMED_BLOCKS = st.builds(
    lambda before, body, after: before + b"-----BEGIN " + body + b"-----END " + after,
    st.binary(max_size=20),
    st.sampled_from((CERTIFICATE_PEM_LABEL, AUTHORITY_PEM_LABEL)).map(
        lambda x: x.encode() + b"-----\n"
    ),
    st.binary(max_size=60),
)
BLOCKS = st.builds(
    lambda label, blob: encode_pem(label, blob, ()),
    st.sampled_from((CERTIFICATE_PEM_LABEL, AUTHORITY_PEM_LABEL)),
    st.binary(max_size=200),
)
MUTATED_FILES = st.builds(
    lambda text, offset, insertion: (
        text[: offset % len(text)] + insertion + text[offset % len(text) :]
    ),
    st.sampled_from((CERTIFICATE.text, TRUST.text)),
    st.integers(0, 2_000),
    st.binary(max_size=8),
)
TEXTS = st.one_of(st.binary(max_size=300), MALFORMED_BLOCKS, BLOCKS, MUTATED_FILES)


@given(TEXTS)
def test_fuzzed_certificate_raises_only_certificate_error(text: bytes) -> None:
    with suppress(CertificateError):
        assert read_certificate(text, TRUST.authority_keys) == CERTIFICATE


@given(TEXTS)
def test_fuzzed_trust_file_raises_only_certificate_error(text: bytes) -> None:
    with suppress(CertificateError):
        assert read_trust(text, "test").authorities == TRUST.authorities


NUMBERS = st.integers(-(2**63), 2**64 - 1)
MSGPACK = st.recursive(
    st.none()
    | st.booleans()
    | NUMBERS
    | st.floats()
    | st.text(max_size=9)
    | st.binary(max_size=40)
    | st.just(KEY_PAIR.public)
    | st.sampled_from((2, "anna", "admin")),
    lambda inner: st.lists(inner, max_size=8),
    max_leaves=12,
)


@pytest.mark.ci
@given(MSGPACK)
def test_fuzzed_signed_certificate_raises_only_certificate_error(body: object) -> None:
    try:
        certificate = decode_certificate(sign(body), TRUST.authority_keys, "test")
        assert read_certificate(certificate.text, TRUST.authority_keys) == certificate
    except CertificateError:
        pass


@pytest.mark.ci
@given(st.tuples(NUMBERS | MSGPACK, NUMBERS | MSGPACK) | st.lists(MSGPACK, max_size=3))
def test_fuzzed_signed_ca_block_raises_only_certificate_error(
    times: Sequence[object],
) -> None:
    blob = sign([1, AUTHORITY.public, *times], AUTHORITY_SIGNATURE_PREFIX)
    try:
        trust = read_trust(trust_text(blob), "test")
        trust.authorities[0].check_time(NOW_S, "test")
        assert isinstance(read_trust(trust.text, "test"), Trust)
    except CertificateError:
        pass


def test_curve_pairs_are_compatible_with_zeromq() -> None:
    pair = generate_curve_pair()
    assert zmq.curve_public(z85.encode(pair.secret)) == z85.encode(pair.public)
