"""Makes the etcd port's own time limits independent of the machine's speed."""

import pytest

from tests.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture(autouse=True)
def _ignore_machine_speed(monkeypatch: pytest.MonkeyPatch) -> None:
    # The port measures how long each user's work takes. Here it takes no time, unless a test
    # replaces these clocks.
    monkeypatch.setattr("dkv_services.etcd.scheduler.perf_counter", lambda: 0.0)
    monkeypatch.setattr("dkv_services.etcd.handlers.watch_feed.perf_counter", lambda: 0.0)
    monkeypatch.setattr("dkv_services.etcd.auth.authenticator._READ_TIMEOUT_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr("dkv_services.etcd.handlers.leases.CUT_OFF_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr("dkv_actors.core.health.PROBE_TIMEOUT_S", WAIT_TIMEOUT_S)
