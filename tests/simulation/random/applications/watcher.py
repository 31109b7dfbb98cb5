"""Watches a key or prefix from the past, the present or the future, quickly or slowly.

Now and then it continues with a new watch from the cursor of the old one. Its two tasks often watch
the same keys, so that they share polls.
"""

from contextlib import suppress
from functools import cached_property
from typing import Any

from dkv.errors import Compacted
from dkv.protocol.cursor import read_cursor
from dkv.protocol.ranges import end_of_prefix
from tests.simulation.random.applications.application import Application
from tests.simulation.random.checks.watches import WatchCheck, row_before
from tests.support.model.generator import KEYS, PREFIXES, ROOT

_PREFIXES = (b"app/", b"app/service/", ROOT, ROOT, PREFIXES[0], b"k/1", b"")


class Watcher(Application):
    tasks = 2

    @cached_property
    def _favourite(self) -> dict[str, Any]:
        return self._draw()

    def _draw(self) -> dict[str, Any]:
        dice = self.dice
        keys = {"prefix": dice.choice(_PREFIXES)} if dice.random() < 0.8 else {"key": KEYS[0]}
        flags = {name: dice.random() < 0.3 for name in ("previous", "progress", "initial")}
        return keys | flags | {"only": dice.choice((None, None, None, "puts", "deletes"))}

    async def work(self) -> bool:
        options = self._favourite if self.dice.random() < 0.5 else self._draw()
        with suppress(Compacted):  # the referee has judged it
            watch, check = await self._begin(options)
            await self._follow(watch, check)
            while self.dice.random() < 0.5 and not self.is_calm:
                await self.rest(1.0)
                watch = self.kv.watch(cursor=watch.cursor, **options)
                await self._follow(watch, check)
                self.counts["watches_resumed"] += 1
            return True
        return False

    async def _begin(self, options: dict[str, Any]) -> tuple[Any, WatchCheck]:
        dice = self.dice
        model = self.model
        near = max(model.revision + dice.randint(-30, 3), 1)
        revision = 0 if options["initial"] else dice.choice((0, near, model.compacted))
        start = options.get("key") or options["prefix"]
        end = start + b"\0" if "key" in options else end_of_prefix(start)
        check = WatchCheck(model, options | {"start": start, "end": end}, None)
        watch = await self.kv.watch(revision=revision, **options)
        if not options["initial"]:
            check.after = row_before(revision) if revision else read_cursor(watch.cursor).version_id
        elif watch.cursor:  # there are no initial keys
            check.end_initial(watch.cursor)
        return watch, check

    async def _follow(self, watch: Any, check: WatchCheck) -> None:
        """Take events for a while. When the faults are over, take all that are left."""
        clock = self.kv._clock
        pause = self.dice.choice((0.1, 0.5, 1.5))
        end = clock() + self.dice.uniform(0.5, 6)
        async with watch:
            while check.after is None or (check.missing() if self.is_calm else clock() < end):
                if event := await watch.next(timeout=0.5):
                    check.take(event, watch.cursor)
                    self.counts["events"] += event.kind in ("put", "delete")
                    self.counts["watches_reset"] += event.kind == "reset"
                    if not watch._events:
                        await self.rest(pause)
