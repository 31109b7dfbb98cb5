"""What a scrape of `dkvctl monitor` shows, and how much it reads for that."""

import shutil
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from unittest.mock import Mock, patch

import pytest
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from dkv import Client, Code, Compacted, Do, lowlevel
from dkv._text.escaping import escape
from dkv.recipes import ScheduleControl, Worker, WorkQueue
from dkv.testing import MemoryCluster
from dkv_services.admin.monitoring import name_search
from dkv_services.monitor import metrics
from dkv_services.monitor.metrics import MONITOR_METRICS, SurveyCollector
from dkv_services.monitor.survey import FORGET_AFTER_S, Limits, Surveyor, SurveyResult
from tests.support.dashboard.sample_jobs import (
    JOB_VALUE,
    add_dead_letter,
    create_sample_jobs,
    encode_schedule,
)
from tests.support.waiting import wait_until

HOUR_S = 3_600
DEFAULTS = Limits()


class Scrape:
    """A response, parsed as Prometheus would."""

    def __init__(self, body: bytes) -> None:
        self.text = body.decode()
        families = text_string_to_metric_families(self.text)
        self.samples = [sample for family in families for sample in family.samples]
        self.is_up = self.value("dkv_monitor_up")

    def value(self, metric: str, **labels: str) -> float | None:
        samples = [each for each in self.samples if (each.name, each.labels) == (metric, labels)]
        assert len(samples) <= 1, "Prometheus rejects a duplicate series"
        return samples[0].value if samples else None

    @property
    def names(self) -> set[str]:
        labels = (sample.labels for sample in self.samples)
        return {each[kind] for each in labels for kind in ("queue", "schedule") if kind in each}

    @property
    def problems(self) -> set[str]:
        return {
            f"{kind} {sample.labels[kind]}: {sample.labels['code']}"
            for sample in self.samples
            for kind in ("prefix", "queue", "schedule")
            if sample.name.endswith("_problem") and sample.value and kind in sample.labels
        }


class Monitor:
    def __init__(self, kv: Client, *prefixes: str, limits: Limits = DEFAULTS) -> None:
        self.runner = lowlevel.background_runner(kv)
        surveyor = Surveyor(self.runner.kv, [prefix.encode() for prefix in prefixes], limits)
        self._take_survey = lambda: self.runner.run(surveyor.survey)

    def scrape(self) -> Scrape:
        return Scrape(generate_latest(SurveyCollector(self._take_survey)))


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture
def kv(cluster: MemoryCluster) -> Client:
    return cluster.client(timeout=60)


def test_scrape_has_the_states_and_problems_but_no_values(kv: Client) -> None:
    create_sample_jobs(kv)
    scrape = Monitor(kv, "").scrape()
    assert scrape.is_up
    states = ("waiting", "running", "delayed", "dead")
    counts = [scrape.value("dkv_queue_jobs", queue="emails", state=state) for state in states]
    assert counts == [3, 1, 2, 1]
    assert scrape.problems == {"queue emails: dead", "schedule cron/report: failed"}
    assert scrape.value("dkv_queue_problem", queue="emails", code="old") == 0
    assert scrape.value("dkv_queue_paused", queue="media/thumbnails") == 1
    assert scrape.value("dkv_schedule_paused", schedule="cron/invoices") == 1
    next_due = ScheduleControl(kv, "cron/report").status().next_due
    due_metric = "dkv_schedule_next_due_timestamp_seconds"
    assert scrape.value(due_metric, schedule="cron/report") == pytest.approx(next_due.timestamp())
    assert scrape.value(due_metric, schedule="cron/invoices") is None
    assert {sample.name for sample in scrape.samples} == {each.name for each in MONITOR_METRICS}
    assert JOB_VALUE not in scrape.text


@pytest.mark.ci
def test_metrics_follow_the_conventions_of_prometheus(kv: Client) -> None:
    if shutil.which("promtool") is None:
        pytest.skip("promtool is not installed (Debian: prometheus)")
    create_sample_jobs(kv)
    text = Monitor(kv, "").scrape().text
    command = ("promtool", "check", "metrics")
    result = subprocess.run(command, input=text, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_custom_dead_letter_queue_needs_no_workers(cluster: MemoryCluster, kv: Client) -> None:
    job_id = add_dead_letter(kv, "emails", "failed")
    monitor = Monitor(kv, "emails", "failed")
    cluster.advance(HOUR_S)
    assert monitor.scrape().problems == {"queue emails: dead"}
    other_id = add_dead_letter(kv, "unmonitored", "failed")
    assert monitor.scrape().problems == {"queue emails: dead", "queue failed: old"}
    for each in (job_id, other_id):
        WorkQueue(kv, "failed").cancel(each)
    monitor.scrape()
    assert monitor.scrape().problems == {"queue emails: missing"}


def test_letters_are_no_failing_jobs_of_their_dead_letter_queue(kv: Client) -> None:
    add_dead_letter(kv, "emails", "failed")
    queue = WorkQueue(kv, "failed")
    queue.put("its own job")
    with queue.claim() as letter, queue.claim() as job:
        job.retry()
        letter.release()
    assert Monitor(kv, "failed").scrape().value("dkv_queue_failing_jobs", queue="failed") == 1


def test_limits_are_those_of_the_checks(cluster: MemoryCluster, kv: Client) -> None:
    queue = WorkQueue(kv, "q", ttl=100 * HOUR_S)
    queue.put("hangs")
    queue.put("waits")
    job = queue.claim()
    kv.put("s", encode_schedule())
    cluster.advance(22 * HOUR_S)
    scrape = Monitor(kv, "").scrape()
    assert scrape.problems == {"queue q: hung", "queue q: old", "schedule s: overdue"}
    for metric in ("dkv_queue_longest_running_seconds", "dkv_queue_longest_waiting_seconds"):
        assert scrape.value(metric, queue="q") // HOUR_S == 22
    lenient = Limits(max_age_s=23 * HOUR_S, max_job_duration_s=None, max_overdue_s=2 * HOUR_S)
    assert not Monitor(kv, "", limits=lenient).scrape().problems
    job.ack()


@pytest.mark.parametrize("prefixes", [["shop"], ["shop/"], ["shop", "shop/", "shop/emails"]])
def test_prefix_covers_its_name_and_folder_but_no_neighbour(kv: Client, prefixes) -> None:
    for name in ("shop", "shop/emails", "shop2/emails", "shop-old", "shop.old", "sho"):
        WorkQueue(kv, name).put("v")
        kv.put(name, encode_schedule())
    scrape = Monitor(kv, *prefixes).scrape()
    assert scrape.names == {"shop", "shop/emails"}
    assert scrape.value("dkv_queue_jobs", queue="shop/emails", state="waiting") == 1
    assert scrape.value("dkv_schedule_paused", schedule="shop") == 0


def test_new_names_appear_and_an_unused_prefix_is_a_problem(kv: Client) -> None:
    monitor = Monitor(kv, "shop/", "shop/invoices")
    assert monitor.scrape().problems == {"prefix shop/: missing", "prefix shop/invoices: missing"}
    WorkQueue(kv, "shop/emails").put("v")
    assert monitor.scrape().problems == {"prefix shop/invoices: missing"}
    kv.put("shop/invoices", encode_schedule())
    scrape = monitor.scrape()
    assert (scrape.names, scrape.problems) == ({"shop/emails", "shop/invoices"}, set())


def test_names_that_disappear_are_reported_for_a_day(cluster: MemoryCluster, kv: Client) -> None:
    monitor = Monitor(kv, "shop/")
    lenient = Monitor(kv, "shop/", limits=Limits(allow_missing=True))
    kv.put("shop/invoices", encode_schedule())
    with Worker([WorkQueue(kv, "shop/emails")], print):
        wait_until(lambda: WorkQueue(kv, "shop/emails").status().exists, "the worker is idle")
        assert monitor.scrape().names == lenient.scrape().names == {"shop/emails", "shop/invoices"}
    kv.delete("shop/invoices")
    assert not kv.count("shop/")
    # The worker might be between two jobs.
    assert monitor.scrape().problems == {"schedule shop/invoices: missing"}
    cluster.advance(FORGET_AFTER_S - HOUR_S)
    scrape = monitor.scrape()
    assert scrape.problems == {"queue shop/emails: missing", "schedule shop/invoices: missing"}
    assert scrape.value("dkv_queue_jobs", queue="shop/emails", state="waiting") == 0
    assert not lenient.scrape().problems | lenient.scrape().problems
    cluster.advance(2 * HOUR_S)
    scrape = monitor.scrape()
    assert (scrape.names, scrape.problems) == (set(), {"prefix shop/: missing"})
    assert not lenient.scrape().problems


def test_damaged_record_is_reported_until_it_is_repaired(cluster, kv: Client) -> None:
    monitor = Monitor(kv, "s")
    kv.put("s", encode_schedule())
    assert not monitor.scrape().problems
    kv.put("s", "text")
    cluster.advance(2 * FORGET_AFTER_S)
    assert monitor.scrape().problems == {"schedule s: damaged"}


def test_lost_cluster_leaves_no_values(cluster: MemoryCluster, kv: Client, caplog) -> None:
    add_dead_letter(kv, "shop/emails")
    client = cluster.client(timeout=60)
    monitor = Monitor(client, "shop/")
    assert monitor.scrape().problems == {"queue shop/emails: dead"}
    cluster.disconnect(client)
    monitor.runner.kv.timeout = 0.05
    scrape = monitor.scrape()
    assert (scrape.is_up, scrape.names) == (0, set())
    assert scrape.problems == {"prefix shop/: unreachable"}
    assert "cannot read the queues and schedules" in caplog.text
    cluster.reconnect(client)
    monitor.runner.kv.timeout = 60
    assert monitor.scrape().problems == {"queue shop/emails: dead"}


def test_one_folder_is_enough_and_losing_it_is_reported(cluster, kv: Client, caplog) -> None:
    create_sample_jobs(kv)
    monitor = Monitor(cluster.client(name="monitor", read=["media/", "cron/"]), "media", "cron/")
    scrape = monitor.scrape()
    assert (scrape.is_up, scrape.problems) == (1, {"schedule cron/report: failed"})
    assert "cannot read" not in caplog.text

    kv.access.remove("monitor", "cron/")
    scrape = monitor.scrape()
    assert (scrape.is_up, scrape.problems) == (0, {"prefix cron/: denied"})
    assert scrape.names == {"media/thumbnails"}
    assert "dkvctl access grant" in caplog.text
    kv.access.grant("monitor", read="cron/")
    assert monitor.scrape().problems == {"schedule cron/report: failed"}

    cluster.revoke("monitor")
    scrape = monitor.scrape()
    assert (scrape.is_up, scrape.names) == (0, set())
    assert scrape.problems == {"prefix media: denied", "prefix cron/: denied"}


def test_partial_access_shows_what_it_can_and_says_so(cluster: MemoryCluster, kv: Client) -> None:
    WorkQueue(kv, "shop/reports").put("v")
    add_dead_letter(kv, "shop/emails", "elsewhere")
    scrape = Monitor(cluster.client(name="team", read=["shop/emails/"]), "shop/").scrape()
    assert scrape.names == {"shop/emails"}
    assert scrape.problems == {"prefix shop/: denied", "queue shop/emails: unreadable"}
    assert scrape.value("dkv_queue_jobs", queue="shop/emails", state="dead") is None


def test_losing_only_a_schedules_record_is_reported(cluster: MemoryCluster, kv: Client) -> None:
    kv.put("cron/report", encode_schedule())
    monitor = Monitor(cluster.client(name="team", read=["cron/", "cron/report/"]), "cron/report")
    assert monitor.scrape().is_up
    kv.access.remove("team", "cron/")
    assert monitor.scrape().problems == {"prefix cron/report: denied"}


def test_grants_that_touch_cover_a_folder_together(cluster: MemoryCluster, kv: Client) -> None:
    WorkQueue(kv, "shop/emails").put("v")
    client = cluster.client(name="team", read=["other/"])
    kv.access.role_add("halves")
    kv.access.role_grant("halves", "shop/", "shop/m")
    kv.access.role_grant("halves", "shop/m", "shop0")
    kv.access.assign("team", "halves")
    assert Monitor(client, "shop/").scrape().is_up


def test_names_stay_text_and_distinct(kv: Client) -> None:
    names = [b'a"} 1\nfake{b="', b"\xff", b"\\xff", "é{{.}}".encode(), b"a", b"a/", b"x" * 4_000]
    for name in names:
        WorkQueue(kv, name + b"/", dead_letter_queue="dead").put("v")
        kv.put(name, encode_schedule())
    for key in (b"/", b"y" * 4_096):  # The second is too long for a schedule's name.
        kv.put(key, encode_schedule())
    scrape = Monitor(kv, "").scrape()
    assert scrape.is_up
    assert scrape.names == {*map(escape, names), "/"}
    assert all(scrape.value("dkv_schedule_paused", schedule=escape(name)) == 0 for name in names)


def test_compaction_during_a_read_is_no_lost_cluster(kv: Client) -> None:
    WorkQueue(kv, "q").put("v")
    monitor = Monitor(kv, "q")
    txn = monitor.runner.kv.txn
    errors = [Compacted(Code.COMPACTED, "revision 2 has been compacted")]

    async def fail_once(*args, **options):
        if errors:
            raise errors.pop()
        return await txn(*args, **options)

    with patch.object(monitor.runner.kv, "txn", fail_once):
        assert monitor.scrape().names == {"q"}


def test_other_keys_are_read_seldom_or_never(cluster, kv: Client, monkeypatch) -> None:
    monkeypatch.setattr(name_search, "_WORK_PER_STEP", 1)
    monkeypatch.setattr(name_search, "_WORK_PER_REST", 1)
    monkeypatch.setattr(name_search, "_MAX_PAGES_PER_STEP", 1)
    monkeypatch.setattr("dkv.recipes._work_queue.admin.search.PAGE_KEYS", 64)
    for start in range(0, 400, 50):
        keys = (f"{top}/{start + each}" for top in ("shop", "other") for each in range(50))
        kv.txn(then=[Do.put(key, "v") for key in keys])
    WorkQueue(kv, "shop/emails").put("v")
    monitor = Monitor(kv, "shop/")
    page = monitor.runner.kv.page
    listed = []

    async def record_page(*args, **options):
        result = await page(*args, **options)
        listed.extend(result.items)
        return result

    with patch.object(monitor.runner.kv, "page", record_page):
        scrape = monitor.scrape()
        assert scrape.value("dkv_monitor_last_search_timestamp_seconds", prefix="shop/") == 0
        assert not scrape.problems  # It is too early to say that there is nothing.
        assert monitor.scrape().names == {"shop/emails"}
        WorkQueue(kv, "shop/new").put("v")
        assert monitor.scrape().names == {"shop/emails"}
        assert len(listed) == 401
    cluster.advance(HOUR_S)
    assert monitor.scrape().names | monitor.scrape().names == {"shop/emails", "shop/new"}


def test_scrapes_are_paced_and_share_only_a_survey_in_progress(monkeypatch) -> None:
    clock = Mock()
    monkeypatch.setattr(metrics, "time", clock)
    take_survey = Mock(return_value=SurveyResult(datetime.now(UTC), {}))
    collector = SurveyCollector(take_survey)

    def scrape(*times_s: float) -> int:
        clock.monotonic.side_effect = times_s
        collector.collect()
        return take_survey.call_count

    assert scrape(0, 0, 2) == 1
    assert scrape(1) == 1  # It has waited for the first.
    assert scrape(2.25, 2.25, 3) == 2
    clock.sleep.assert_called_with(0.25)
