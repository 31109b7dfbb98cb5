"""docs/django.md as printed, on a secured cluster that the project's tests must not reach."""

import signal
import urllib.request
from collections.abc import Iterator

import pytest

from tests.support.processes.local import Local
from tests.support.processes.metrics import suppress_http_errors
from tests.support.processes.ports import free_ports
from tests.system.frameworks.project import Project, eventually

pytestmark = pytest.mark.nightly

# The module also enqueues while it is imported, which is before Django sets up its tests.
CARELESS_TESTS = """
from django.core.management import CommandError, call_command
from django.test import SimpleTestCase
from shop.tasks import report

report.enqueue(0)

class First(SimpleTestCase):
    def test_enqueue(self):
        self.assertEqual(report.get_result(report.enqueue(1).id).status, "READY")

class Second(First):
    def test_worker(self):
        self.assertRaisesMessage(CommandError, "real database", call_command, "dkv_worker")
"""
FIXTURE_TESTS = """
import pytest
from dkv.recipes import WorkQueue
from shop.tasks import report

@pytest.mark.parametrize("number", [1, 2])
def test_enqueue(dkv_client, number):
    job_id = report.enqueue(number).id
    assert [job.id for job in WorkQueue(dkv_client, "shop/reports").list()] == [job_id]
"""
# This runner has another command line, so only Django's own state shows that it is one.
OWN_RUNNER = """
import django, sys
from django.test.runner import DiscoverRunner

django.setup()
sys.exit(DiscoverRunner().run_tests(["shop"]))
"""
URLS = """
from django.http import HttpResponse
from django.urls import path
from shop.orders import request_report
from shop.tasks import report

urlpatterns = [path("", lambda request: HttpResponse(request_report(1)))]
report.enqueue(0)
"""


@pytest.fixture
def project(local: Local) -> Iterator[Project]:
    with Project(local, "django.md") as project:
        project.add_setting((project.directory / "settings.py").read_text())
        project.terminal.run_until()
        yield project


def test_worker_runs_the_example(project: Project) -> None:
    job_id = project.run(project.block("manage.py shell")).strip()
    assert job_id in project.local.ctl("queue", "list", "shop/reports").stdout
    worker = project.start(project.block("dkv_worker --processes"))
    eventually(lambda: "(shop.tasks.report), attempt 1: done" in worker.output, "it has run")
    script = f"from shop.tasks import report; print(report.get_result('{job_id}').return_value)"
    assert project.run(f'python manage.py shell -v 0 -c "{script}"') == "report for 17\n"
    worker.process.send_signal(signal.SIGTERM)
    assert worker.process.wait(60) == 0


def test_preloaded_web_server_enqueues(project: Project) -> None:
    def request() -> bool:
        with suppress_http_errors(), urllib.request.urlopen(f"http://127.0.0.1:{port}/"):
            return True
        return False

    (project.directory / "mysite/urls.py").write_text(URLS)
    with (project.directory / "mysite/wsgi.py").open("a") as module:
        print("import mysite.urls", file=module)
    (port,) = free_ports(1)
    project.start(f"gunicorn --preload --workers 2 --bind 127.0.0.1:{port} mysite.wsgi")
    eventually(request, "the server answers")
    assert all(request() for _ in range(9))
    listed = project.local.ctl("queue", "list", "shop/reports", "--limit", "99").stdout
    assert listed.count("waiting") == 11


@pytest.mark.parametrize("source", ["settings", "variable"])
def test_tests_never_reach_production(project: Project, source: str) -> None:
    (project.directory / "shop/test_careless.py").write_text(CARELESS_TESTS)
    (project.directory / "test_fixture.py").write_text(FIXTURE_TESTS)
    project.environment["XDG_CONFIG_HOME"] = project.local.environment["XDG_CONFIG_HOME"]
    project.environment["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
    if source == "variable":
        project.add_setting('del TASKS["default"]["OPTIONS"]["bundle"]')
        refused = project.spawn(project.block("manage.py shell"))
        assert refused.process.wait(60) != 0
        assert "The current context is not used" in refused.output
        project.environment["DKVCTL_BUNDLE"] = str(project.directory / "shop.dkvkey")
    assert "Ran 4 tests" in project.run("python manage.py test shop")
    assert "Ran 4 tests" in project.run("python manage.py test shop --parallel 2")
    command = "pytest -W error -p no:asyncio shop/test_careless.py test_fixture.py"
    assert "5 passed" in project.run(command)
    careless = CARELESS_TESTS.replace("report.enqueue(0)", "")
    (project.directory / "shop/test_careless.py").write_text(careless)
    (project.directory / "runner.py").write_text(OWN_RUNNER)
    assert "Ran 4 tests" in project.run("python runner.py")
    assert "shop/" not in project.local.ctl("list", "shop/").stdout
    project.run(project.block("manage.py shell"))
    assert "shop/reports/" in project.local.ctl("list", "shop/").stdout
