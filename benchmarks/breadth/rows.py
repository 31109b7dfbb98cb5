"""The features, and how each interface reaches them."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from benchmarks.breadth import django_tasks, inputs, monitor
from benchmarks.breadth.interfaces import First, recipe
from benchmarks.breadth.scene import Scene
from benchmarks.systems.etcd import Stubs, put_all
from dkv import Do
from dkv._protocol.ranges import KeyRange
from dkv_services.etcd.proto import etcd_pb2 as pb


class Row(NamedTuple):
    """A feature.

    Attributes:
        name: Its name in its section.
        python: Calls it on a `Client` or an `AsyncClient`. The result is awaited, exhausted, or
            entered and left.
        dkvctl: Its command line, or a function that runs a command.
        grpc: Calls it through etcd's API, on etcd and on dkv's port.
        etcdctl: Its command line for both of those, or with `etcdutl` only for etcd.
        before: Prepares each run, and is not timed.
        django: Its statement for `django_tasks.run`.
    """

    name: str
    python: Callable[[Any, Scene], object] | None = None
    dkvctl: str | Callable[[Any], object] | None = None
    grpc: Callable[[Stubs, Scene], object] | None = None
    etcdctl: str | None = None
    before: Callable[[Any], None] | None = None
    django: str | None = None


class Section(NamedTuple):
    """Rows that share their input, and the options of their node."""

    fill: Callable[[Any], None]
    rows: Sequence[Row]
    options: Sequence[str] = ()


def _range(etcd: Stubs, prefix: bytes, **options: Any) -> object:
    start, end = KeyRange.under(prefix)
    return etcd.range(pb.RangeRequest(key=start, range_end=end, **options))


def _replay(etcd: Stubs, key: bytes, end: bytes, revision: int, events: int) -> None:
    create = pb.WatchCreateRequest(key=key, range_end=end, start_revision=revision)
    stream = etcd.watch(iter([pb.WatchRequest(create_request=create)]))
    while events > 0:
        events -= len(next(stream).events)
    stream.cancel()


def _lock(etcd: Stubs, _scene: Scene) -> None:
    lease = etcd.grant(pb.LeaseGrantRequest(TTL=10)).ID
    etcd.lock(pb.LockRequest(name=b"lock", lease=lease))
    etcd.revoke(pb.LeaseRevokeRequest(ID=lease))


def _load(etcd: Stubs, scene: Scene) -> None:
    for start in range(0, scene.size, 100):
        put_all(etcd, dict(scene["items"][start : start + 100]))


def _queue(kv: Any) -> Any:
    return recipe("WorkQueue", kv, "jobs")


_KEYS = (
    Row("get", lambda kv, s: kv.get(s["key"]), "dkvctl get {key}",
        lambda etcd, s: etcd.range(pb.RangeRequest(key=s["key"].encode())), "etcdctl get {key}"),
    Row("put", lambda kv, _: kv.put("one", "1"), "dkvctl put one 1",
        lambda etcd, _: etcd.put(pb.PutRequest(key=b"one", value=b"1")), "etcdctl put one 1"),
    Row("add", lambda kv, _: kv.add("counter"), "dkvctl add counter"),
    Row("txn-100", lambda kv, _: kv.txn(then=[Do.put(f"t/{n}", "") for n in range(100)]),
        grpc=lambda etcd, _: put_all(etcd, {b"t/%d" % n: b"" for n in range(100)})),
    Row("count", lambda kv, _: kv.count("app/"), "dkvctl list app/ --count-only",
        lambda etcd, _: _range(etcd, b"app/", count_only=True),
        "etcdctl get --prefix app/ --count-only -w fields"),
    Row("first-page", lambda kv, _: kv.page("app/", limit=10), "dkvctl list app/ --limit 10",
        lambda etcd, _: _range(etcd, b"app/", limit=10), "etcdctl get --prefix app/ --limit 10"),
    Row("names", lambda kv, _: kv.list("app/", keys_only=True),
        grpc=lambda etcd, _: _range(etcd, b"app/", keys_only=True)),
    Row("newest", grpc=lambda etcd, _:
        _range(etcd, b"app/", limit=1, sort_target="MOD", sort_order="DESCEND")),
    Row("cache", lambda kv, _: recipe("Cache", kv, "app/"),
        grpc=lambda etcd, _: _range(etcd, b"app/")),
    Row("watch-replay", lambda kv, s: First(s.size, kv.watch(prefix="app/", revision=s["start"])),
        "dkvctl watch --prefix app/ --revision {start} --limit {size}",
        lambda etcd, s: _replay(etcd, b"app/", b"app0", s["start"], s.size)),
    Row("df", lambda kv, _: kv.space("app/"), "dkvctl df app/"),
    Row("status", lambda kv, _: kv.status(), "dkvctl status",
        lambda etcd, _: etcd.status(pb.StatusRequest()), "etcdctl endpoint status"),
)  # fmt: skip

_LEASES = (
    Row("list", lambda kv, _: kv.leases(), "dkvctl lease list",
        lambda etcd, _: etcd.leases(pb.LeaseLeasesRequest()), "etcdctl lease list"),
    Row("revoke", lambda kv, s: kv.lease_revoke(s["lease"]), "dkvctl lease revoke {lease:x}",
        lambda etcd, s: etcd.revoke(pb.LeaseRevokeRequest(ID=s["lease"])),
        "etcdctl lease revoke {lease:x}", inputs.attach_keys),
    Row("lock", lambda kv, _: kv.lock("lock"), "dkvctl lock lock -- true", _lock,
        "etcdctl lock lock true"),
    Row("election", lambda kv, _: kv.election("election").lead("a"),
        "dkvctl elect election a -- true"),
    Row("semaphore", lambda kv, _: recipe("Semaphore", kv, "semaphore", 3)),
    Row("read-lock", lambda kv, _: recipe("ReadWriteLock", kv, "shared").read()),
    Row("registration", lambda kv, _: recipe("Registration", kv, "web", "a")),
)  # fmt: skip

_HISTORY = (
    Row("key", lambda kv, s: kv.history(s["setting"]), "dkvctl history {setting}"),
    Row("prefix", lambda kv, _: kv.history_prefix("config/"), "dkvctl history --prefix config/"),
    Row("last-change", dkvctl="dkvctl history --prefix config/ --limit 1"),
    Row("start", lambda kv, _: kv.history_start("config/")),
    Row("get", lambda kv, s: kv.get(s["setting"], revision=s["deployed"]),
        "dkvctl get {setting} --revision {deployed}"),
    Row("diff-one", lambda kv, s: kv.diff("config/", s["changed"]),
        "dkvctl diff config/ {changed}"),
    Row("diff-all", lambda kv, s: kv.diff("config/", s["deployed"]),
        "dkvctl diff config/ {deployed}"),
    Row("revert-one", lambda kv, s: kv.revert(s["setting"], s["deployed"]),
        "dkvctl revert {setting} {deployed}", before=inputs.change_one_setting),
    Row("revert-plan", lambda kv, s: kv.plan_revert("config/", s["deployed"]),
        "dkvctl revert --prefix config/ {deployed} --dry-run"),
)  # fmt: skip

_RECENT_HISTORY = (
    Row("hot-key", lambda kv, _: kv.history("hot"), "dkvctl history hot",
        lambda etcd, s: _replay(etcd, b"hot", b"", 1, s["versions"])),
    Row("old-list", lambda kv, s: kv.list("config/", revision=s["deployed"]),
        grpc=lambda etcd, s: _range(etcd, b"config/", revision=s["deployed"])),
    *_HISTORY,
    Row("revert-all", lambda kv, s: kv.revert_prefix("config/", s["last"]),
        "dkvctl revert --prefix config/ {last}", before=inputs.change_settings),
)  # fmt: skip

_LONG_HISTORY = (
    *_HISTORY,
    Row("erase", lambda kv, _: kv.compact(keep=0, prefix="secret"),
        "dkvctl compact --keep 0 --prefix secret", before=inputs.write_secret),
)  # fmt: skip

_RESTORE = "--data-dir restored --name n1 --initial-cluster-token t --initial-cluster n1="
_BULK = (
    Row("inspect", dkvctl="dkvctl snapshot inspect snapshot",
        etcdctl="etcdutl snapshot status snapshot", before=inputs.save_snapshot),
    Row("restore", dkvctl=f"dkv restore snapshot --insecure {_RESTORE}127.0.0.1:1",
        etcdctl="etcdutl snapshot restore snapshot --data-dir restored",
        before=inputs.save_snapshot),
    Row("copy", lambda kv, _: kv.copy("source/", "target/"), "dkvctl copy source/ target/",
        before=inputs.clear_target),
    Row("apply", lambda kv, s: kv.apply("target/", s["files"]),
        "dkvctl apply files --prefix target/", before=inputs.clear_target),
    Row("import", dkvctl="dkvctl import keys.jsonl --prefix app/", grpc=_load),
)  # fmt: skip

_QUEUE = (
    Row("put", lambda kv, _: _queue(kv).put(""), "dkvctl queue put jobs x"),
    Row("put-again", lambda kv, _: _queue(kv).put("", unique="running", again=True),
        "dkvctl queue put jobs x --unique running --again"),
    Row("status", lambda kv, _: _queue(kv).status(), "dkvctl queue status jobs"),
    Row("check", lambda kv, _: _queue(kv).check(), "dkvctl queue check jobs"),
    Row("list", lambda kv, _: _queue(kv).list(), "dkvctl queue list jobs"),
    Row("list-failing", lambda kv, _: _queue(kv).list("failing"),
        "dkvctl queue list jobs --failing"),
    *(
        Row(f"get-{state}", lambda kv, s, state=state: _queue(kv).get(s[state]),
            f"dkvctl queue get jobs {{{state}}}" if state != "gone" else None)
        for state in ("waiting", "retried", "dead", "gone")
    ),
    Row("cancel", lambda kv, s: _queue(kv).cancel(s["job"]), "dkvctl queue cancel jobs {job}",
        before=inputs.put_job),
    Row("cancel-running", lambda kv, s: _queue(kv).cancel(s["job"], running=True),
        "dkvctl queue cancel jobs {job} --running", before=inputs.claim_job),
    Row("retry", lambda kv, s: _queue(kv).retry(s["job"]), "dkvctl queue retry jobs {job}",
        before=inputs.fail_job),
)  # fmt: skip

_APPLICATION = (
    Row("queues", lambda kv, _: type(_queue(kv)).find(kv, "app/"), "dkvctl queue status app/"),
    Row("schedules", dkvctl="dkvctl schedule list app/"),
    Row("schedule-check", lambda kv, _: recipe("ScheduleControl", kv, "app/schedule").check(),
        "dkvctl schedule check app/schedule"),
    Row("monitor-start", dkvctl=monitor.start_and_scrape),
    Row("monitor-scrape", dkvctl=monitor.scrape, before=monitor.keep_running),
)  # fmt: skip

_DJANGO = (
    Row("enqueue", django="handle.enqueue('')"),
    Row("result-waiting", django="assert not handle.get_result(waiting.id).is_finished"),
    Row("result-finished", django="assert handle.get_result(finished.id).is_finished"),
)

SECTIONS = {
    "keys": Section(inputs.fill_keys, _KEYS),
    "leases": Section(inputs.fill_leases, _LEASES),
    "history": Section(inputs.fill_history, _RECENT_HISTORY),
    "long-history": Section(
        inputs.fill_long_history,
        _LONG_HISTORY,
        [f"--history-versions-max={inputs.RECENT_VERSIONS}"],
    ),
    # The imports would make dkv compact its history, which etcd does not do by default.
    "bulk": Section(inputs.fill_bulk, _BULK, ["--history-versions-max=0"]),
    "queue": Section(inputs.fill_queue, _QUEUE),
    "application": Section(inputs.fill_application, _APPLICATION),
    "django": Section(django_tasks.fill, _DJANGO),
}
