"""A process that watches, and fails at the first event that is not the next change."""

from typing import Any

from dkv.client import Client, Watch
from dkv.errors import Compacted, Unavailable
from tests.system.guarantees.changes import Change, changes_of
from tests.system.guarantees.client_pool import given, report


def expected(revision: int, watched: dict[str, Any]) -> list[Change]:
    return [
        change if watched.get("previous") else change._replace(previous=None)
        for change in changes_of(revision)
        if change.key.startswith(watched.get("prefix", "").encode())
        and watched.get("key") in (None, change.key.decode())
        and (change.value is None or watched.get("only") != "deletes")
    ]


def compare(watch: Watch, changes: list[Change]) -> None:
    for change, event in zip(changes, watch, strict=False):
        previous = event.previous.value if event.previous else None
        assert (event.revision, event.key, event.value, previous) == change, (event, change)
        assert event.last == (change is changes[-1]), event


def begin(kv: Client, revision: int, watched: dict[str, Any]) -> Watch:
    while True:
        try:
            return kv.watch(revision=revision, **watched)
        except Unavailable:  # only the beginning of a watch may fail in this way
            continue


def main() -> None:
    name, options, (last, watched) = given()
    through = 0
    with Client(**options) as kv:
        while through < last:
            try:
                with begin(kv, through + 1, watched) as watch:
                    report("told", name, through, 0)
                    for revision in range(through + 1, last + 1):
                        compare(watch, changes := expected(revision, watched))
                        if changes or revision == last:
                            report("told", name, through := revision, len(changes))
            except Compacted as error:
                report("compacted", name, through + 1, error.first)
                through = error.first - 1


if __name__ == "__main__":
    main()
