"""The result of one test case, for clients and for nodes."""

from typing import NamedTuple

PASSED, BROKEN, ADVICE, SKIPPED = "passed", "BROKEN", "advice", "skipped"


class Verdict(NamedTuple):
    """How a rule was kept: `outcome` is one of the four words above, `words` say why if that is not
    obvious. `trace` has the messages of the nodes, `stderr` what the driver printed."""

    rule: str
    outcome: str
    play: str = ""
    words: str = ""
    trace: tuple[str, ...] = ()
    stderr: str = ""
