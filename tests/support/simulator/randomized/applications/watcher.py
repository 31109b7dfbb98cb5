"""An application that watches keys from past, current or future revisions, at varying speeds.

It sometimes resumes a watch from its cursor. Its two tasks often use the same options, so that the
library shares one long poll between them.

The oracle compares every result with a reference model of the store. The option `initial` makes a
watch begin with the existing keys. If such a watch is compacted, it yields a "reset" event and
lists the keys again.
"""

from contextlib import suppress
from functools import cached_property
from typing import Any

from dkv._errors import Compacted
from dkv._protocol.cursor import read_cursor
from dkv._protocol.ranges import end_of_prefix
from tests.support.model.generator import KEYS, PREFIXES, ROOT
from tests.support.simulator.randomized.applications.application import Application
from tests.support.simulator.randomized.checks.watches import WatchCheck, last_id_before

# KEYS and PREFIXES are those that random transactions write. All are under the prefix ROOT.
_PREFIXES = (b"app/", b"app/service/", ROOT, ROOT, PREFIXES[0], b"k/1", b"")


class Watcher(Application):
    tasks = 2

    @cached_property
    def _shared_options(self) -> dict[str, Any]:
        return self._generate_options()

    def _generate_options(self) -> dict[str, Any]:
        rng = self.rng
        keys = {"prefix": rng.choice(_PREFIXES)} if rng.random() < 0.8 else {"key": KEYS[0]}
        flags = {name: rng.random() < 0.3 for name in ("prev_kv", "progress", "initial")}
        return keys | flags | {"only": rng.choice((None, None, None, "puts", "deletes"))}

    async def work(self) -> bool:
        options = self._shared_options if self.rng.random() < 0.5 else self._generate_options()
        # The oracle has already checked that a Compacted error is justified.
        with suppress(Compacted):
            watch, check = await self._open_watch(options)
            await self._consume(watch, check)
            while self.rng.random() < 0.5 and not self.is_finishing:
                await self.random_sleep(1.0)
                watch = self.kv.watch(cursor=watch.cursor, **options)
                await self._consume(watch, check)
                self.counts["watches_resumed"] += 1
            return True
        return False

    async def _open_watch(self, options: dict[str, Any]) -> tuple[Any, WatchCheck]:
        rng = self.rng
        model = self.model
        nearby_revision = max(model.revision + rng.randint(-30, 3), 1)
        revision = 0 if options["initial"] else rng.choice((0, nearby_revision, model.compacted))
        start = options.get("key") or options["prefix"]
        end = start + b"\0" if "key" in options else end_of_prefix(start)
        check = WatchCheck(model, options | {"start": start, "end": end}, None)
        watch = await self.kv.watch(revision=revision, **options)
        if not options["initial"]:
            # `position` is the id of the last change that the watch has passed. Such a version id
            # combines a revision and an index within it.
            check.position = (
                last_id_before(revision) if revision else read_cursor(watch.cursor).version_id
            )
        # A watch has a cursor only after it has delivered its initial keys. If it has one already,
        # there were no such keys.
        elif watch.cursor:
            check.end_initial(watch.cursor)
        return watch, check

    async def _consume(self, watch: Any, check: WatchCheck) -> None:
        """Consume events for a while or, once the faults have stopped, until none are missing."""
        clock = self.kv._driver.clock
        pause = self.rng.choice((0.1, 0.5, 1.5))
        deadline = clock() + self.rng.uniform(0.5, 6)
        async with watch:
            while check.position is None or (
                check.next_change() if self.is_finishing else clock() < deadline
            ):
                self.kv._driver.loses_pushes = not self.is_finishing
                if event := await watch.next(timeout=0.5):
                    check.check_event(event, watch.cursor)
                    self.counts["events"] += event.kind in ("put", "delete")
                    self.counts["watches_reset"] += event.kind == "reset"
                    if not watch._events:
                        await self.random_sleep(pause)
