"""`dkvctl bench`: measure how fast the cluster answers a load, and what that costs its nodes.

Owns: the options and which combinations make no sense, the scratch keys and their removal, the
order of a run. The load itself is in `generator`, the printed figures in `report`.
"""

import asyncio
import signal
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import cycle
from random import Random
from secrets import token_hex
from typing import Any, NamedTuple

import click

from dkv.bench.connection import LoadOperation, Load
from dkv.bench.generator import LoadGenerator, Concurrency, Target, max_in_flight
from dkv.bench.template import MAX_KEYS, build_template, format_key
from dkv.client import Client, Denied, RequestError
from dkv.client.credentials import CredentialFiles
from dkv.client.grouping import MAX_GROUP_BYTES, MAX_GROUP_CALLS
from dkv.errors import Misconfigured
from dkv.formatting.text import escape
from dkv.limits import KIB, MAX_REQUESTS_IN_FLIGHT, MIB, SECOND
from dkv.monitoring.node_set import client_address, query_nodes
from dkv.monitoring.rates import Status
from dkv_cli.bench import report
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result
from dkv_cli.parameter_types import BYTES, Duration, Size

_DRAWS = 65_536  # drawn beforehand and repeated, because drawing would slow the load down
_STATUS_S = 2.0
_UNDER_WAY_BYTES_MAX = 64 * MIB
_FILL_BYTES_MAX = 4096 * MIB
_FILL_OUTSTANDING = 512
_FILL_PATIENCE_S = 10.0
_OVERHEAD_BYTES = 1 * KIB  # what an operation takes beside its value, generously


class BenchPlan(NamedTuple):
    """The options of a run."""

    what: str  # put, get or mixed
    clients: int
    outstanding: int
    keys: int
    value_size: int
    seconds: float
    warmup: float
    single: bool
    route: str
    gets: int  # of 100 operations
    session: bool

    @property
    def puts(self) -> bool:
        return self.what != "get"


@click.command(cls=CtlCommand, context_settings={"show_default": True})
@click.argument("what", type=click.Choice(("put", "get", "mixed")))
@click.option("--clients", type=click.IntRange(1, 256), default=1, help="How many connections.")
@click.option(
    "--outstanding",
    type=click.IntRange(1, MAX_REQUESTS_IN_FLIGHT),
    default=64,
    help="How many operations wait for an answer at any time, on all connections together. "
    "A connection has at most 16 MiB of values under way.",
)
@click.option(
    "--keys", type=click.IntRange(1, MAX_KEYS), default=10_000, help="How many different keys."
)
@click.option(
    "--value-size", type=Size(16 * MIB), default=256, help="Bytes per value, for example 4KiB."
)
@click.option("--seconds", type=Duration(0.1, 86_400), default=10.0, help="How long to measure.")
@click.option(
    "--warmup",
    type=Duration(0, 3_600),
    default=1.0,
    help="How many seconds of load come before the measurement.",
)
@click.option(
    "--single",
    is_flag=True,
    help="Send each operation in a message of its own. Otherwise those that are ready at the same "
    "time share one, as in the client libraries.",
)
@click.option(
    "--route",
    type=click.Choice(("leader", "spread")),
    default="leader",
    help="Connect to the leader only (and follow it), or spread the connections over all nodes.",
)
@click.option(
    "--gets",
    type=click.IntRange(1, 99),
    help="For mixed: how many of 100 operations are gets.  [default: 50]",
)
@click.option(
    "--prefix",
    type=BYTES,
    default=b"bench/",
    show_default="bench/",
    help="What the names of the test keys begin with.",
)
@click.option(
    "--no-session",
    is_flag=True,
    help="Put without a session, so without the protection that applies a repeated put once.",
)
@click.option("--keep", is_flag=True, help="Do not delete the test keys afterwards.")
@click.option(
    "--stages", is_flag=True, help="Also show log entries, syncs and turns for each node."
)
@click.pass_obj
def bench(
    global_options: GlobalOptions,
    /,
    what: str,
    prefix: bytes,
    no_session: bool,
    keep: bool,
    stages: bool,
    gets: int | None,
    **plan: Any,
) -> None:
    """Measure how fast the cluster puts, gets, or does both (mixed).

    The load uses random test keys, which are deleted afterwards. For get and mixed, all keys are
    put before the measurement. Each connection starts a new operation when one has ended. Failed
    operations are counted, not repeated. Ctrl-C ends the run early and shows the figures so far.
    """
    if gets is not None and what != "mixed":
        raise click.UsageError("--gets can only be used with mixed")
    if no_session and what == "get":
        raise click.UsageError("--no-session cannot be used with get: gets have no session")
    fraction = {"put": 0, "get": 100}.get(what, 50 if gets is None else gets)
    chosen = BenchPlan(what=what, gets=fraction, session=not no_session, **plan)
    _check(chosen)
    most = chosen.clients * max_in_flight(chosen.value_size)
    chosen = chosen._replace(outstanding=min(chosen.outstanding, most))
    scratch = prefix + token_hex(4).encode() + b"/"
    options = global_options.client_options()
    work = _Bench(options, chosen, scratch)
    try:
        measured = work.run()
    finally:
        work.clean_up(keep)
    record = report.record(chosen._asdict() | {"read_level": options["consistency"]}, measured)
    print_result(
        global_options.output_format, record, report.as_text(record, measured, stages=stages)
    )
    _conclude(measured)


def _check(plan: BenchPlan) -> None:
    """Raise `UsageError` for a plan that could not be measured, before any request is sent."""
    if plan.outstanding < plan.clients:
        message = f"--outstanding {plan.outstanding} is less than --clients {plan.clients}"
        raise click.UsageError(f"{message}: each connection needs at least one operation")
    size = plan.value_size + _OVERHEAD_BYTES
    if plan.outstanding * size > _UNDER_WAY_BYTES_MAX:
        message = "--outstanding times --value-size is more than 64 MiB"
        raise click.UsageError(f"{message}: the run would measure memory, not the cluster")
    if plan.what != "put" and plan.keys * size > _FILL_BYTES_MAX:
        message = "--keys times --value-size is more than 4 GiB"
        raise click.UsageError(f"{message}, which would have to be put before the measurement")


def _conclude(measured: report.Measurement) -> None:
    """End with an error if the run ended early or measured nothing."""
    result = measured.result
    if result.fatal_error is not None:
        raise result.fatal_error
    if measured.interrupted:
        message = "interrupted: the figures are for the time until then"
        raise CommandError(message, Exit.INTERRUPTED)
    if not result.puts.count + result.gets.count:
        why = result.down_reason or "the errors are counted in the report"
        raise CommandError(f"no operation succeeded in the measured time: {why}", Exit.UNAVAILABLE)


# -- the run -------------------------------------------------------------------------------------
class _Bench:
    def __init__(self, options: dict[str, Any], plan: BenchPlan, scratch: bytes) -> None:
        self._options = options
        self._plan = plan
        self._scratch = scratch
        self._rng = Random()
        self._touched = False
        self._interrupted = False

    def run(self) -> report.Measurement:
        """Put the keys if needed, then measure, and ask each node for its status before and
        after."""
        plan = self._plan
        target = self._prepare()
        if plan.what != "put":
            print_note(f"putting {plan.keys:,} keys under {escape(self._scratch)} ...")
            self._fill(target)
        before = self._ask_all(target)
        print_note(f"measuring {plan.seconds:g} s after {plan.warmup:g} s of warm-up ...")
        shape = Concurrency(plan.clients, plan.outstanding, plan.puts and plan.session)
        generator = LoadGenerator(target, shape, self._load())
        with self._interruptible(generator):
            result = generator.run(plan.warmup, plan.seconds)
        after = self._ask_all(target)
        return report.Measurement(result, before, after, self._interrupted)

    def _ask_all(self, target: Target) -> dict[str, Status]:
        found = asyncio.run(_statuses(self._options, target.addresses.values()))
        return {name: status for name, (_address, status) in found.items()}

    def _prepare(self) -> Target:
        """Find the nodes and the leader. A first put shows whether this client may write."""
        with Client(**self._options) as kv:
            known = kv.members()
            self._check_limits(known["limits"])
            self._touched = True
            kv.put(self._scratch + b"first", b"")
            leader = kv.members()["leader"]
        named = list(self._options["endpoints"])
        if not self._options["pin"]:
            named += filter(None, map(client_address, known["members"]))
        found = asyncio.run(_statuses(self._options, dict.fromkeys(named)))
        if not found:
            raise CommandError("no node reported its status: see dkvctl status", Exit.UNAVAILABLE)
        addresses = {name: address for name, (address, _status) in found.items()}
        if self._plan.route == "leader" and leader not in addresses:
            message = "no leader is known: try again, or use --route spread"
            if leader:
                message = f"no client address of the leader, {leader}, is known"
                message += ": name it with --endpoint, or use --route spread"
            raise CommandError(message, Exit.UNAVAILABLE)
        of = self._options.get
        files = CredentialFiles(
            of("cert"),
            of("key"),
            of("cacert"),
            of("insecure"),
            of("passphrase"),
            bundle=of("bundle"),
        )
        credentials, certificate = files.load(int(time.time()))
        chosen = leader if self._plan.route == "leader" else ""
        return Target(addresses, chosen, credentials, certificate)

    def _check_limits(self, limits: dict[str, int]) -> None:
        for what, size, name in (
            ("a key", len(self._key(0)), "key_bytes_max"),
            ("a value", self._plan.value_size, "value_bytes_max"),
        ):
            if size > limits[name]:
                message = f"{what} of {size} bytes is too large"
                raise Misconfigured(f"{message}: the limit of this cluster is {limits[name]}")

    def _key(self, number: int) -> bytes:
        return format_key(self._scratch, number)

    def _load(self) -> Load:
        """The measured load: evenly drawn keys, and gets and puts in the requested share."""
        plan = self._plan
        rng = self._rng
        numbers = rng.choices(range(plan.keys), k=_DRAWS)
        draws = cycle([(rng.random() * 100 >= plan.gets, self._key(n)) for n in numbers])
        return self._load_of(draws.__next__, lambda _operation: None, single=plan.single)

    def _fill(self, target: Target) -> None:
        """Put each key once. A refused put is repeated."""
        plan = self._plan
        waiting: deque[LoadOperation] = deque()
        numbers = iter(range(plan.keys))

        def next_operation() -> LoadOperation | None:
            if waiting:
                return waiting.popleft()
            number = next(numbers, None)
            return None if number is None else (True, self._key(number))

        load = self._load_of(next_operation, waiting.append, single=False)
        outstanding = min(_FILL_OUTSTANDING, 8 * load.batch_size)
        generator = LoadGenerator(target, Concurrency(1, outstanding, plan.session), load)
        with self._interruptible(generator):
            filled = generator.run_puts(plan.keys, int(_FILL_PATIENCE_S * SECOND))
        if filled.fatal_error is not None:
            raise filled.fatal_error
        if self._interrupted:
            raise KeyboardInterrupt

    def _load_of(
        self,
        next_operation: Callable[[], LoadOperation | None],
        on_failure: Callable[[LoadOperation], None],
        *,
        single: bool,
    ) -> Load:
        plan = self._plan
        key = self._key(0)
        ttl_ms = max(int(self._options["timeout"] * 1_000), 1)
        value = self._rng.randbytes(plan.value_size)
        put = build_template("put", key, value=value)
        get = build_template("get", key)
        if self._options["consistency"] == "serializable":
            get = build_template("get", key, serializable=True)
        size = len(key) + len(value)
        batch_size = 1 if single else min(max(MAX_GROUP_BYTES // size, 1), MAX_GROUP_CALLS)
        return Load(next_operation, on_failure, put, get, plan.value_size, batch_size, ttl_ms)

    @contextmanager
    def _interruptible(self, generator: LoadGenerator) -> Iterator[None]:
        """Within this context, Ctrl-C ends the load, not the program."""

        def end(_number: int, _frame: Any) -> None:
            self._interrupted = True
            generator.stop()

        before = signal.signal(signal.SIGINT, end)
        try:
            yield
        finally:
            signal.signal(signal.SIGINT, before)

    def clean_up(self, keep: bool) -> None:
        if not self._touched:
            return
        if keep:
            print_note(f"the keys under {escape(self._scratch)} were kept")
            return
        try:
            with Client(**self._options) as kv:
                kv.delete_prefix(self._scratch)
        except Denied:  # then nothing was written
            return
        except RequestError as error:
            print_note(f"warning: the keys under {escape(self._scratch)} were not deleted: {error}")


# -- asking --------------------------------------------------------------------------------------
async def _statuses(
    options: dict[str, Any], addresses: Iterable[str]
) -> dict[str, tuple[str, Status]]:
    """The (address, status) of each node that answers, by name."""
    found = await query_nodes(options, addresses, lambda kv: kv.status(0), _STATUS_S)
    return {
        status["node"]["name"]: (address, status)
        for address, status in found.items()
        if not isinstance(status, RequestError)
    }
