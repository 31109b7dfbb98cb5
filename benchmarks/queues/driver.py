"""A process that runs workloads, with the interpreter and the source tree of one system.

Each line of standard input is a JSON request, and the response is a line with its `Result`.
"""

import asyncio
import json
import sys
from contextlib import AsyncExitStack
from pkgutil import resolve_name
from typing import Any

from benchmarks.queues import workloads
from benchmarks.queues.workloads import Load, Result


async def _run(
    workload: str, library: str, options: dict[str, Any], load: list[Any]
) -> Result | None:
    async with AsyncExitStack() as stack:
        queue = resolve_name(f"benchmarks.queues.{library}")(stack, **options)
        return await getattr(workloads, workload)(queue, Load(*load))


def main() -> None:
    for line in sys.stdin:
        print(json.dumps(asyncio.run(_run(*json.loads(line)))), flush=True)


if __name__ == "__main__":
    main()
