"""What the parts of the gateway share during one turn."""

from collections import defaultdict

from dkv.messages.address import Instant, Local, Outbox
from dkv.messages.messages import LeaderChanged, LogLine, Reason


class Turn:
    """`now` and `out` (the letters to send) are new in each turn. `led` is who leads, as consensus
    said last. `replies` are the packed replies of this turn, by connection."""

    def __init__(self) -> None:
        self.now = Instant(0, 0)
        self.out: Outbox = []
        self.replies: defaultdict[bytes, list[bytes]] = defaultdict(list)
        self.led = LeaderChanged(0, "", False, ())

    def log(self, severity: str, reason: Reason, message: str, request_id: bytes = b"") -> None:
        self.out.append((Local.EVENT_LOOP, LogLine(severity, reason, message, request_id)))
