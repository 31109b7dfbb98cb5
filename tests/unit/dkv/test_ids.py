"""Parsing of addresses and member lists, and the error messages for invalid input."""

import socket

import pytest
import zmq
from hypothesis import given
from hypothesis import strategies as st

from dkv._errors import Misconfigured
from dkv._ids import Address, parse_address, parse_members


def get_parse_error(text: str, **options: bool) -> str:
    with pytest.raises(Misconfigured) as raised:
        parse_address(text, "--option", **options)
    return str(raised.value)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("$HOST:2380", "'$' at position 1; check for a variable that was not expand"),
        ("${HOST}:2380", "a variable that was not expanded"),
        ("%HOST%:2380", "a variable that was not expanded"),
        ("n1\r:2380", r"'\r' at position 3; check for Windows line endings"),
        ('"n1:2380"', "remove the quotation marks"),
        ("http://n1:2380/", "without a path or user name"),
        ("me@n1:2380", "without a path or user name"),
        ("n1:2380,n2:2380", "only one address"),
        ("n1=10.0.0.1:2380", "without a node name"),
        ("bücher.example:2380", "ASCII (Punycode) form"),
        ("n1 :2380", "' ' at position 3"),
        ("10.0.0.300:2380", "10.0.0.300 is not a valid IP address"),
        # Some programs read the leading zero as octal, which gives 8.0.0.1.
        ("010.0.0.1:2380", "is not a valid IP address"),
        ("[::1", "must be written as [address]:port"),
        ("[fe80::x]:2380", "is not a valid IP address"),
        ("::1:2380", "must be written as [address]:port"),
        ("-n1:2380", "is not a valid host name"),
        ("_n1:2380", "is not a valid host name"),
        ("n1..example:2380", "is not a valid host name"),
        (f"{'n' * 64}:2380", "is not a valid host name"),
        ("n1", "expected host:port"),
        ("", "expected host:port"),
        ("n1:0", "the port must be between 1 and 65535"),
        (f"n1:{'9' * 5_000}", "the port must be between 1 and 65535"),
        ("n1:٣", "invalid character"),
        (":2380", "the host is missing"),
    ],
)
def test_error_message_explains_invalid_address(text: str, message: str) -> None:
    assert message in get_parse_error(text)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("10.0.0.1:2380", Address("10.0.0.1", 2380)),
        (" n1.example.:3000\r\n", Address("n1.example.", 3000)),
        ("my_project_dkv-1:3000", Address("my_project_dkv-1", 3000)),
        ("[fe80::1%eth0]:2380", Address("fe80::1%eth0", 2380)),
        ("tcp://n1:1", Address("n1", 1)),
    ],
)
def test_valid_address_round_trips(text: str, address: Address) -> None:
    assert parse_address(text) == address
    assert parse_address(str(address)) == address


def test_address_without_host_is_valid_only_for_listening() -> None:
    for text in (":3000", "*:3000"):
        assert parse_address(text, needs_host=False) == Address("", 3000)
        get_parse_error(text)


@pytest.mark.parametrize("text", ["n1", "n1=host:99999", "n1=a:1,n1=b:2", "=a:1", "n1=a:1,,"])
def test_malformed_member_list_is_rejected(text: str) -> None:
    with pytest.raises(Misconfigured, match="--initial-cluster"):
        parse_members(text, "--initial-cluster")


def test_member_list_error_names_the_member() -> None:
    with pytest.raises(Misconfigured, match=r"--initial-cluster: address of n2 '\$N2:2380'"):
        parse_members("n1=10.0.0.1:2380,n2=$N2:2380", "--initial-cluster")


@pytest.mark.parametrize("character", [*"!\"#$&'()+<>?@^`{|}~", "ü", "\0", "\x1b"])
def test_characters_invalid_in_libzmq_are_rejected(character: str) -> None:
    """Clients in other languages pass addresses of members to libzmq as the cluster stores them."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    with context, context.socket(zmq.DEALER) as dealer:
        # A NUL would just terminate the C string.
        if character != "\0":
            with pytest.raises(zmq.ZMQError, match="Invalid argument"):
                dealer.connect(f"tcp://n{character}1:2380")
    assert repr(character) in get_parse_error(f"n{character}1:2380")


@pytest.mark.ci
@given(st.text(st.sampled_from("a1.-_[]%:$\0ü*") | st.characters(), max_size=70))
def test_accepted_address_breaks_neither_resolver_nor_parser(host: str) -> None:
    """Python's resolver raises `UnicodeError` or `ValueError` for a name that it cannot encode."""
    try:
        address = parse_address(f"{host}:80")
    except Misconfigured:
        return
    assert parse_address(str(address)) == address
    try:
        # AI_NUMERICHOST avoids a DNS query.
        socket.getaddrinfo(address.host, 80, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        # An IPv6 address may fail because its zone refers to an interface that does not exist.
        assert not address.is_ip or "%" in address.host
