"""Test cases about certificates, keys, handshakes (rules C30 to C39) and a client's end."""

import re
import socket
from contextlib import suppress
from pathlib import Path

from dkv.conformance.case import SILENCE, client_case, done, expect, first, rejected
from dkv.conformance.credentials import TestFiles
from dkv.conformance.driver import Broken
from dkv.conformance.harness import HOST, Harness, free_port

_PATIENT_MS = 8_000
_DEFINITE_S = 1.5
_GREETING = b"HTTP/1.1 400 Bad Request\r\n\r\n"


@client_case("C30")
def a_certificate_forgotten(harness: Harness) -> None:
    done(harness, harness.call("put", key=b"k", value=b"1"), "a put")
    harness.nodes["n1"].forgets = 1
    done(harness, harness.call("put", key=b"k", value=b"2"), "a put after `certificate_needed`")
    expect(len(harness.asked("present")) >= 2, "the certificate was not presented again")


@client_case("C30")
def a_node_started_again(harness: Harness) -> None:
    """libzmq reconnects without telling the client. The new process has seen no certificate."""
    done(harness, harness.call("put", key=b"k", value=b"1"), "a put")
    harness.shut("n1")
    harness.listen("n1")
    done(harness, harness.call("put", key=b"k", value=b"2", timeout_ms=_PATIENT_MS), "a put")


@client_case("C31")
def a_certificate_refused(harness: Harness) -> None:
    _present_is_refused(harness, "certificate_refused")


@client_case("C31")
def a_key_that_is_revoked(harness: Harness) -> None:
    _present_is_refused(harness, "denied")


def _present_is_refused(harness: Harness, code: str) -> None:
    harness.nodes["n1"].refuses = code
    number = harness.call("put", key=b"k", value=b"v", timeout_ms=_PATIENT_MS)
    harness.run(lambda: bool(harness.asked("present")), _PATIENT_MS / 1_000)
    harness.run(lambda: number in harness.answers, _DEFINITE_S)
    count = len(harness.asked("present"))
    expect(count <= 20, f"the certificate was presented {count} times in {_DEFINITE_S} s")
    expect(number in harness.answers, f"a put went on for {_DEFINITE_S} s after it was refused")
    error = rejected(harness, number, "a put")
    codes = (code, "certificate_needed")
    expect(error.get("code") in codes, f"its code is {error.get('code')}")


def _is_refused(harness: Harness, files: TestFiles | Path, what: str) -> None:
    harness.files = files
    rejected(harness, harness.call("get", key=b"k", timeout_ms=1_500), "a get")
    expect(not harness.seen, f"requests went to a server by {what}")


@client_case("C32")
def a_server_of_another_authority(harness: Harness) -> None:
    _is_refused(harness, harness.credentials.forged, "a forged certificate")


@client_case("C32")
def an_authority_without_its_signature(harness: Harness) -> None:
    files = harness.credentials.unsigned
    _is_refused(harness, files, "a trust file whose authority has a wrong signature")


@client_case("C32")
def a_writer_for_a_server(harness: Harness) -> None:
    _is_refused(harness, harness.credentials.misused, "a certificate with the role writer")


@client_case("C33")
def an_authority_of_the_past(harness: Harness) -> None:
    _is_refused(harness, harness.credentials.ended, "a trust file whose authority has expired")


@client_case("C33")
def a_server_certificate_of_the_past(harness: Harness) -> None:
    """The newest certificate of the trust file has expired. The other one is valid."""
    harness.files = harness.credentials.expired
    done(harness, harness.call("get", key=b"k", timeout_ms=_PATIENT_MS), "a get")


@client_case("C33")
def a_server_of_the_past(harness: Harness) -> None:
    harness.shut("n1")
    harness.listen("n1", harness.credentials.gone)
    _is_refused(harness, harness.credentials.expired, "a certificate that has expired")


@client_case("C34")
def the_other_server_key(harness: Harness) -> None:
    """The trust file also names a newer key pair. The node still uses the older one."""
    harness.files = harness.credentials.two
    done(harness, harness.call("get", key=b"k", timeout_ms=_PATIENT_MS), "a get")


@client_case("C34")
def a_server_key_that_is_replaced(harness: Harness) -> None:
    harness.files = harness.credentials.two
    harness.shut("n1")
    harness.listen("n1", harness.credentials.new)
    done(harness, harness.call("get", key=b"k"), "a get")
    harness.shut("n1")
    harness.listen("n1", harness.credentials.old)
    done(harness, harness.call("get", key=b"k", timeout_ms=_PATIENT_MS), "a get")


@client_case("C35")
def no_node_at_first(harness: Harness) -> None:
    """At first a server that does not speak ZeroMQ answers, twice. Then the node starts."""
    harness.shut("n1")
    harness.ports["n1"] = free_port()
    harness.endpoints = [harness.address("n1")]
    stranger = socket.create_server((HOST, harness.ports["n1"]))
    stranger.setblocking(False)
    met: list[socket.socket] = []

    def has_been_met() -> bool:
        with suppress(BlockingIOError):
            met.append(stranger.accept()[0])
            met[-1].sendall(_GREETING)
        return len(met) >= 2

    try:
        number = harness.call("get", key=b"k", timeout_ms=_PATIENT_MS)
        harness.run(has_been_met, 2.0)
        harness.run(lambda: False, 0.2)
    finally:
        for each in (*met, stranger):
            each.close()
    harness.listen("n1")
    done(harness, number, "a get")


@client_case("C36")
def a_dead_server_and_a_wrong_key(harness: Harness) -> None:
    dead = free_port()
    alive = harness.ports["n1"]
    harness.shut("n1")
    harness.listen("n1", harness.credentials.new)
    wrong = _words_of(harness, f"{HOST}:{alive}")
    harness.dismiss()
    message = _words_of(harness, f"{HOST}:{dead}")
    expect(message != wrong, f"of both it says {message!r}")
    expect(not harness.seen, "requests went to a server that proves another key")


def _words_of(harness: Harness, address: str) -> str:
    """Return why a get was refused, without numbers, because addresses and times do not matter."""
    harness.endpoints = [address]
    error = rejected(
        harness, harness.call("get", key=b"k", timeout_ms=2_000), f"a get of {address}"
    )
    return re.sub(r"\d+", "", str(error.get("words")))


@client_case("C37")
def a_key_file_for_everybody(harness: Harness) -> None:
    _is_refused(harness, harness.credentials.open_key, "a key file that others can read")


# -- bundles -------------------------------------------------------------------------------------
@client_case("C37", bundle=True)
def a_bundle_for_everybody(harness: Harness) -> None:
    harness.dismiss()
    bundle = harness.credentials.bundle(harness.address("n1"), 0o644)
    _is_refused(harness, bundle, "a bundle that others can read")


@client_case("C38", bundle=True)
def the_key_stays_secret(harness: Harness) -> None:
    harness.dismiss()
    harness.files = harness.credentials.bundle(harness.address("n1"))
    number = harness.call("get", key=b"k")
    harness.answer(number)
    shown = b"".join(seen.arguments["certificate"] for seen in harness.asked("present"))
    expect(b"SECRET KEY-----" not in shown, "the secret key was sent with `present`")
    done(harness, number, "a get")


@client_case("C39", bundle=True)
def the_endpoints_of_a_bundle(harness: Harness) -> None:
    harness.dismiss()
    dead = f"{HOST}:{free_port()}"
    alive = harness.address("n1")
    harness.files = harness.credentials.bundle(f"{dead},{alive}")
    harness.endpoints = []
    done(harness, harness.call("get", key=b"k"), "a get at the bundle's endpoints")
    harness.dismiss()
    harness.files = harness.credentials.bundle(dead)
    harness.endpoints = [alive]
    done(harness, harness.call("get", key=b"k"), "a get at the caller's endpoint")


# -- the end -------------------------------------------------------------------------------------
@client_case("C80")
def an_end_while_nobody_listens(harness: Harness) -> None:
    done(harness, harness.call("put", key=b"k", value=b"v"), "a put")
    harness.react = first("get", 9, lambda _seen: SILENCE)
    number = harness.call("get", key=b"k", timeout_ms=600)
    harness.run(lambda: bool(harness.asked("get")), 2.0)
    harness.shut("n1")
    rejected(harness, number, "a get without an answer")
    _end(harness)


@client_case("C81")
def a_session_is_closed(harness: Harness) -> None:
    done(harness, harness.call("put", key=b"k", value=b"v"), "a put")
    _end(harness)
    expect(harness.asked("close_session"), "its session was left to expire")


def _end(harness: Harness) -> None:
    code = harness.end()
    if code is None:
        raise Broken("it did not end within 2 s of the end of its lines")
    expect(code == 0, f"it ended with {code}")
