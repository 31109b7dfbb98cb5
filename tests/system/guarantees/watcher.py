"""A client process that watches keys, and fails on the first unexpected event.

The test's writes are deterministic, so `generate_changes` can compute those of any revision.
`report` calls the named method in the parent test process.
"""

from typing import Any

from dkv._errors import Compacted, Unavailable
from dkv.client import Client, Watch
from tests.system.guarantees.changes import Change, generate_changes
from tests.system.guarantees.client_pool import read_arguments, report


def expected_changes(revision: int, watch_options: dict[str, Any]) -> list[Change]:
    """Return the changes in `revision` that a watch with these options must deliver."""
    return [
        change if watch_options.get("prev_kv") else change._replace(previous=None)
        for change in generate_changes(revision)
        if change.key.startswith(watch_options.get("prefix", "").encode())
        and watch_options.get("key") in (None, change.key.decode())
        and (change.value is None or watch_options.get("only") != "deletes")
    ]


def assert_next_events(watch: Watch, changes: list[Change]) -> None:
    for change, event in zip(changes, watch, strict=False):
        previous = event.prev_kv.value if event.prev_kv else None
        assert (event.mod_revision, event.key, event.value, previous) == change, (event, change)
        # `last` marks the last event of a revision.
        assert event.last == (change is changes[-1]), event


def open_watch(kv: Client, revision: int, watch_options: dict[str, Any]) -> Watch:
    while True:
        try:
            return kv.watch(revision=revision, **watch_options)
        except Unavailable:  # Only opening a watch may fail this way. An open watch retries.
            continue


def main() -> None:
    name, options, (last_revision, watch_options) = read_arguments()
    verified_revision = 1
    with Client(**options) as kv:
        while verified_revision < last_revision:
            try:
                with open_watch(kv, verified_revision + 1, watch_options) as watch:
                    report("on_progress", name, verified_revision, 0)
                    for revision in range(verified_revision + 1, last_revision + 1):
                        changes = expected_changes(revision, watch_options)
                        assert_next_events(watch, changes)
                        if changes or revision == last_revision:
                            verified_revision = revision
                            report("on_progress", name, verified_revision, len(changes))
            except Compacted as error:
                report("on_compacted", name, verified_revision + 1, error.oldest_revision)
                verified_revision = error.oldest_revision - 1


if __name__ == "__main__":
    main()
