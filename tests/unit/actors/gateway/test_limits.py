"""Limits of the gateway that no other test reaches."""

import pytest

from dkv.errors import Code
from dkv.kv.response import OperationFailure
from dkv.limits import MAX_CONNECTIONS, MAX_UNAUTHENTICATED_MESSAGE_BYTES, SECOND
from dkv.messages.messages import Applied, Stop, Stopped
from dkv.packing import pack
from dkv.protocol.frames import read_replies
from tests.support.gateway_harness import GatewayHarness

PUT = ("put", b"k", b"v")


def test_a_frame_has_a_thousand_replies_at_most() -> None:
    front = GatewayHarness()
    front.send(*[("nope",)] * 1_001)
    assert [len(read_replies(frame)) for _client, frame in front.frames] == [1_000, 1]


def test_only_the_first_errors_of_a_message_are_explained() -> None:
    front = GatewayHarness()
    front.send(*[PUT] * 17)
    errors = [OperationFailure(place, Code.TOO_LARGE) for place in range(17)]
    front.handle(Applied(front.take_actor_message().batch, (pack((errors, 5, (None,) * 17)),)))
    (reply,) = read_replies(front.frames[0][1])
    assert ["too long" in error["words"] for error in reply.errors or ()] == [True] * 16 + [False]


def test_a_large_message_of_a_guest_is_not_read() -> None:
    front = GatewayHarness(secure=True)
    front.send(("present", b"anna:writer:" + b"k" * MAX_UNAUTHENTICATED_MESSAGE_BYTES), user="key")
    assert front.error() == ("certificate_needed", "no")


@pytest.mark.slow
def test_the_key_that_was_silent_longest_must_show_its_certificate_again() -> None:
    front = GatewayHarness(secure=True)
    for number in range(MAX_CONNECTIONS + 1):
        front.present("anna", "writer", f"key{number}")
    assert front.admission.find_principal("key0") is None
    assert front.admission.find_principal("key1") is not None


def test_a_stopping_gateway_waits_two_seconds_for_its_requests() -> None:
    front = GatewayHarness()
    front.send(PUT)
    front.take_actor_message()
    front.handle(Stop())
    front.wait(2 * SECOND - 1)
    assert front.actor_messages == []
    front.wait(1)
    assert front.actor_messages == [Stopped("gateway")]
