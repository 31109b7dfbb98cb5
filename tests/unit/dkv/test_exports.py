"""What the public modules export. A new name here becomes a promise (docs/stability.md)."""

import importlib
import inspect
import pickle
import pkgutil
import traceback
from pathlib import Path

import pytest

import dkv
from dkv import AsyncClient, Client, LeaseLost, lowlevel

REFERENCE = Path(__file__).parents[3] / "docs" / "reference"
EXPORTS = {
    "dkv.client": """
        Client AsyncClient AccessControl AsyncAccessControl Pipeline PendingResult
        Watch AsyncWatch Lease AsyncLease ConnectionState background_work
        BaseLock Lock Permit Election LeaderPermit
        AsyncBaseLock AsyncLock AsyncPermit AsyncElection AsyncLeaderPermit
        If Do Compare RawPrefix DELETE
        Item Written Deleted Outcome Page Event Difference LeaseInfo SpaceRow
        HistoryStart HistoryCut ChangePlan SkippedKey AppliedPlan
        AccessList User RangePermission Revocation ClusterInfo MemberInfo NodeStatus
        Code DkvError RequestError Rejected Uncertain Unavailable Denied Invalid Compacted
        ConditionFailed LeaseLost LockTimeout Misconfigured CertificateError
    """,
    "dkv.recipes": """
        Cache AsyncCache CacheChange CacheSnapshot DecodeFailed
        Discovery AsyncDiscovery Registration AsyncRegistration
        LeaderTask AsyncLeaderTask Leadership AsyncLeadership
        ScheduledTask AsyncScheduledTask ScheduledRun AsyncScheduledRun
        ScheduleControl AsyncScheduleControl Pause TriggeredRun ScheduleNotFound RunNotStarted
        ScheduleStatus ScheduleHealth ScheduleProblem RunAttempt
        Semaphore AsyncSemaphore ReadWriteLock AsyncReadWriteLock
        WorkQueue AsyncWorkQueue Worker AsyncWorker Job AsyncJob
        QueueStatus JobId JobInfo JobReport QueueHealth QueueProblem QueueNotFound
    """,
    "dkv.testing": "MemoryCluster",
    "dkv.lowlevel": """
        BackgroundRunner background_runner create_task claim_loop current_time default_lock_value
        AllOf TxnLease txn_lease ops Response wall_time sleep_until check_prefix sleep_step
        AsyncLossEvent MAX_TAKE_KEYS TakeResult TakenKey if_present map_result put_sequential take
        ClusterAccess KeyRange pack_transaction unpack_transaction parse_lock_name
    """,
}


@pytest.mark.parametrize("module_name", EXPORTS)
def test_module_exports_exactly_these_names(module_name: str) -> None:
    module = importlib.import_module(module_name)
    assert sorted(module.__all__) == sorted(EXPORTS[module_name].split())
    assert all(hasattr(module, name) for name in module.__all__)


def test_modules_without_an_underscore_are_public() -> None:
    names = {module.name for module in pkgutil.walk_packages(dkv.__path__, "dkv.")}
    assert {name for name in names if "._" not in name} == {
        *EXPORTS,
        "dkv.celery",
        "dkv.django",
        # Django finds these by their names.
        "dkv.django.apps",
        "dkv.django.management",
        "dkv.django.management.commands",
        "dkv.django.management.commands.dkv_worker",
        "dkv.pytest_plugin",
    }


def test_exceptions_go_by_their_public_names() -> None:
    error = LeaseLost("the lease has expired")
    assert traceback.format_exception_only(error) == ["dkv.LeaseLost: the lease has expired\n"]
    assert type(pickle.loads(pickle.dumps(error))) is LeaseLost


@pytest.mark.parametrize("client_class", [Client, AsyncClient])
def test_clients_have_no_members_that_the_reference_omits(client_class: type) -> None:
    """Plumbing for recipes belongs in `dkv.lowlevel`, and that for the etcd port in its client."""
    reference = "".join(page.read_text("utf-8") for page in REFERENCE.glob("*.md"))
    names = {name for name, _member in inspect.getmembers(client_class) if name[0] != "_"}
    documented = {name for name in names if f".{client_class.__name__}.{name}\n" in reference}
    assert names - documented <= {"timeout"}  # It is described with the constructor.


def test_low_level_functions_name_the_client_that_they_need() -> None:
    with pytest.raises(TypeError, match="background_runner"):
        lowlevel.current_time(Client("n1:3000", insecure=True))
    with pytest.raises(TypeError, match="must be a Client"):
        lowlevel.background_runner(AsyncClient("n1:3000", insecure=True))
