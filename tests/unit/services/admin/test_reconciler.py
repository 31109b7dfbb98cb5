"""How `dkvctl member set` reports a failure that follows one of its changes."""

from itertools import count
from unittest.mock import Mock, patch

import pytest

from dkv._errors import Code, Denied, Unavailable, Uncertain
from dkv._protocol.status import MemberList, MemberReport
from dkv_services.admin.membership.reconciler import MembershipReconciler
from dkv_services.tool_errors import PreconditionError


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (Unavailable(Code.NO_LEADER, "no leader"), PreconditionError),
        (Denied(Code.DENIED, "denied"), Uncertain),
    ],
)
def test_failure_after_a_change_does_not_claim_that_nothing_was_done(
    error: Exception, expected: type[Exception]
) -> None:
    members = (MemberReport(name="n1", role="leader", alive=True),)
    polls = [MemberList(leader="n1", members=members), error]
    reconciler = MembershipReconciler(
        Mock(),
        {"n1", "n2", "n3"},
        timeout_s=2,
        wait_for_voters=False,
        log=Mock(),
        now_s=count().__next__,
        sleep=Mock(),
    )
    with (
        patch("dkv_services.admin.membership.reconciler.poll_member_list", side_effect=polls),
        pytest.raises(expected),
    ):
        reconciler.reconcile()
