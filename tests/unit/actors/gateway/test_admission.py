"""Tests that an open connection loses its permissions when its certificate expires."""

import pytest

from dkv._limits import RequestLimits
from dkv._protocol.frames import pack_message
from dkv._protocol.schema import BuiltInRole, RawOp
from dkv._security.certificate import Certificate
from dkv_actors.core.counters import Counters
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.messages import FromClient
from dkv_actors.core.principal import Principal
from dkv_actors.gateway.admission import Admission, RejectedRequest

NOT_AFTER = 1_700_000_000
CERTIFICATE = Certificate(
    "anna", bytes(32), "writer", not_before=0, not_after=NOT_AFTER, serial=1, blob=b"", issuer=b""
)


@pytest.mark.parametrize("offset_ms", [-1_000, -1, 0, 1, 500, 999, 1_000, 1_001, 2_000])
def test_connection_is_authorized_exactly_while_certificate_is_valid(offset_ms: int) -> None:
    principal = Principal(CERTIFICATE.name, BuiltInRole.WRITER, CERTIFICATE.not_after)
    admission = Admission(RequestLimits(), lambda _text, _user, _wall_s: principal, Counters())

    def is_admitted(op: RawOp, wall_ms: int) -> bool:
        msg = FromClient(b"c1", "key", pack_message(1, (op,)))
        (request,) = admission.admit(msg, Instant(0, wall_ms))
        return not isinstance(request, RejectedRequest)

    # The `authenticate` operation authenticates the connection, here a minute before the expiry.
    assert is_admitted(("authenticate", CERTIFICATE.text), (NOT_AFTER - 60) * 1_000)
    wall_ms = NOT_AFTER * 1_000 + offset_ms
    assert is_admitted(("get", b"k"), wall_ms) == CERTIFICATE.is_valid(wall_ms // 1_000)
