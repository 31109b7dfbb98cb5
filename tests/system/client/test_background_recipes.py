"""Caches and registrations in programs that fork or use gevent."""

import pytest

from tests.support.processes.programs import Programs
from tests.system.client.forking import FORK_HELPER

FORK = """
from dkv.recipes import Discovery, Registration

kv = client()
with Registration(kv, "forked", "a", ttl=600) as registration, Discovery(kv, "forked") as web:
    def child():
        print("inherited", web.stale, registration.registered)
        registration.close()
        with registration, web:
            print("restarted", *web.instances)

    in_child(child)
    web.sync()
    print("parent", *web.instances, kv.get(registration.key).version)
kv.close()
"""
GEVENT = """
import gevent.monkey; gevent.monkey.patch_all()
from dkv.recipes import Discovery, Registration

def on_change(change):
    print(threading.get_native_id() == main_thread, len(change.snapshot), kv.count("green/"))

main_thread = threading.get_native_id()
with client() as kv, Discovery(kv, "green", on_change=on_change) as web:
    Registration(kv, "green", "a", ttl=600).start()
    web.sync()
"""


@pytest.mark.posix("needs fork")
def test_forked_child_runs_its_own_recipes(programs: Programs) -> None:
    assert programs.run(FORK_HELPER + FORK) == [
        "inherited False False",
        "restarted a a",
        "parent a 1",
    ]


@pytest.mark.ci
def test_recipe_outlives_the_references_to_it_and_its_client(programs: Programs) -> None:
    output = programs.run("""
import logging
from dkv.recipes import Registration

logging.disable(logging.WARNING)
key = Registration(client(), "unreferenced", "a", ttl=600).start().key
gc.collect()
with client() as kv, kv.watch(key, only="puts") as watch:
    kv.delete(key)
    print(watch.next(30).text)
""")
    assert output == ["a"]


def test_callbacks_run_in_greenlets(programs: Programs) -> None:
    assert programs.run(GEVENT) == ["True 0 0", "True 1 1"]
