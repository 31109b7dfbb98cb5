"""The check that runs beside a bootstrap."""

from unittest.mock import Mock, patch

from dkv._errors import ExitCode, FatalError
from dkv_actors.runtime.process import start


def test_refusal_by_a_peer_is_logged_once_it_has_persisted() -> None:
    clock = Mock()
    actors = Mock()
    actors.node_info = lambda: Mock(is_member=clock.sleep.call_count > 10)
    join_client = Mock()
    join_client.discover.side_effect = FatalError(ExitCode.JOIN_REJECTED, "certificate is revoked")
    with (
        patch.object(start, "time", clock),
        patch.object(start, "monotonic_us", lambda: clock.sleep.call_count * 10**6),
        patch.object(start, "log_event") as log_event,
    ):
        start.watch_bootstrap(actors, Mock(), join_client, report=Mock(), on_evicted=Mock())
    log_event.assert_called_once()
    assert "certificate is revoked" in log_event.call_args.args[-1]
