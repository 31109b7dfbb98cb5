"""The file that a node writes when an actor fails.

The dump contains the batch of messages that the actor was handling. Any messages will do here.
"""

import runpy
from pathlib import Path

from dkv._errors import Code
from dkv_actors.core.messages.entries import Entry, EntryKind
from dkv_actors.core.messages.messages import Fetched, Refused, Stop
from dkv_actors.runtime.process.crash_dump import write_crash_dump


def test_dump_is_python_source_that_recreates_the_batch(tmp_path: Path) -> None:
    # The payload looks like the repr of an enum, and must still be dumped unchanged.
    entry = Entry(1, 1, EntryKind.NOOP, 0, 0, b"<Kind.NOOP: 3>", bytes(8))
    batch = [Fetched(1, (entry,)), Refused(7, Code.BUSY), Stop()]
    path = write_crash_dump(tmp_path, "n1", "consensus", batch, ValueError(r'"""\x'))
    loaded_batch = runpy.run_path(str(path))["BATCH"]
    assert loaded_batch == batch
    assert [type(item) for item in (loaded_batch[0].entries[0], *loaded_batch)] == [
        Entry,
        Fetched,
        Refused,
        Stop,
    ]
