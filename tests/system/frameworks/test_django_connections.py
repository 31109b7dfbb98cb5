"""The guides' handlers and callbacks close the database connections of their threads."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes.terminal import DOCS
from tests.system.frameworks.project import requires

pytestmark = [pytest.mark.nightly, requires("django")]

PROGRAM = """
import asyncio, django
from types import SimpleNamespace
from django.conf import settings
from django.core.management import call_command
from django.db.backends.signals import connection_created

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "app.db"}},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
)
django.setup()
call_command("migrate", verbosity=0)
from example import *

job = SimpleNamespace(text="ada")
change = SimpleNamespace(updated={"blocked-user"}, snapshot={"blocked-user": "ada"})
user = User.objects.create(username="ada", is_active=%s)
opened = []
connection_created.connect(lambda connection, **_: opened.append(connection), weak=False)
asyncio.run(%s)
user.refresh_from_db()
print(user.is_active, [wrapper.connection for wrapper in opened])
"""


@pytest.mark.parametrize(
    ("page", "call", "activates"),
    [
        ("work-queues.md", "activate_async(job)", True),
        ("dynamic-configuration.md", "asyncio.to_thread(on_change, change)", False),
    ],
)
def test_example_closes_its_connection(
    tmp_path: Path, page: str, call: str, activates: bool
) -> None:
    blocks = re.findall(r"```python\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)
    (example,) = (block for block in blocks if "import connections" in block)
    (tmp_path / "example.py").write_text(example)
    command = [sys.executable, "-c", PROGRAM % (not activates, call)]
    assert subprocess.check_output(command, cwd=tmp_path, text=True) == f"{activates} [None]\n"
