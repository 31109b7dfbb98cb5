"""Tests for the gateway's limits on replies, authentication and shutdown time.

`user=` is the public key of the client's connection. `harness.error()` returns an error code and
whether the request was applied.
"""

import pytest

from dkv._errors import Code
from dkv._limits import MAX_UNAUTHENTICATED_MESSAGE_BYTES, SECOND
from dkv._packing import pack
from dkv._protocol.frames import read_replies
from dkv_actors.core.kv.response import OperationFailure
from dkv_actors.core.limits import MAX_CONNECTIONS
from dkv_actors.core.messages.messages import Applied, Stop, Stopped
from tests.support.actors.gateway_harness import GatewayHarness

PUT = ("put", b"k", b"v")


def test_frame_holds_at_most_1000_replies() -> None:
    harness = GatewayHarness()
    harness.send(*[("nope",)] * 1_001)
    assert [len(read_replies(frame)) for _client, frame in harness.frames] == [1_000, 1]


def test_only_first_errors_of_request_have_detailed_messages() -> None:
    harness = GatewayHarness()
    harness.send(*[PUT] * 17)
    errors = [OperationFailure(op_index, Code.TOO_LARGE) for op_index in range(17)]
    packed_response = pack((errors, 5, (None,) * 17))
    # Take the gateway's proposal, and respond to it as the state machine would.
    harness.handle(Applied(harness.take_actor_message().batch, (packed_response,)))
    ((_client, frame),) = harness.frames
    assert len(read_replies(frame)) == 1
    is_detailed = ["too large" in response.outcome.error_message for response in harness.responses]
    assert is_detailed == [True] * 16 + [False]


def test_large_unauthenticated_message_is_not_decoded() -> None:
    harness = GatewayHarness(secure=True)
    harness.send(
        ("authenticate", b"anna:writer:" + b"k" * MAX_UNAUTHENTICATED_MESSAGE_BYTES), user="key"
    )
    assert harness.error() == ("certificate_required", "no")


@pytest.mark.ci
def test_least_recently_used_key_is_evicted_from_authentication_cache() -> None:
    harness = GatewayHarness(secure=True)
    for number in range(MAX_CONNECTIONS + 1):
        harness.authenticate("anna", "writer", f"key{number}")
    # `admission` caches which user has authenticated with each public key.
    assert harness.admission.find_principal("key0") is None
    assert harness.admission.find_principal("key1") is not None


def test_stopping_gateway_waits_two_seconds_for_pending_requests() -> None:
    harness = GatewayHarness()
    harness.send(PUT)
    harness.take_actor_message()
    harness.handle(Stop())
    harness.wait(2 * SECOND - 1)
    assert harness.actor_messages == []
    harness.wait(1)
    assert harness.actor_messages == [Stopped("gateway")]
