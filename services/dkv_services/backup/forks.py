"""Report and resolve forks. `lineage.py` explains how they are found.

An agent reports a fork if the repository has objects outside its own cluster's history. If
production has neither changed nor restarted since it was copied, only its agent notices.
"""

from collections.abc import Iterable

from dkv._unix_time import format_timestamp_ms
from dkv_services.backup.catalog import Timeline
from dkv_services.backup.file_format import BackupError
from dkv_services.backup.object_store import ObjectStore
from dkv_services.formatting.text import format_count

FORK_PROBLEM = "the timeline has forked, because its cluster was cloned or rolled back"
FORK_ADVICE = (
    "stop the agent of any clone, and remove the unwanted branch with "
    "`dkvctl backup delete-branch URL --timeline ID`"
)


def describe_branches(timelines: Iterable[Timeline]) -> str:
    """Return a new, indented line for each timeline that is a branch."""
    return "".join(
        f"\n  {item.id}  up to revision {item.revision}, with "
        f"{format_count(len(branch.objects), 'object')} of its own, uploaded "
        f"{format_timestamp_ms(branch.objects[0].created_ms)} to "
        f"{format_timestamp_ms(branch.objects[-1].created_ms)}"
        for item in timelines
        if (branch := item.branch)
    )


def branch_object_names(timeline: Timeline) -> list[str]:
    """Return the names of the objects that only this branch needs, in log order.

    Raises:
        BackupError: The timeline has not forked.
    """
    if timeline.branch is None:
        raise BackupError(f"timeline {timeline.id} has not forked, so it has no branch to delete")
    return [item.name for item in timeline.branch.objects]


def delete_branch(store: ObjectStore, timeline: Timeline) -> None:
    """Delete the objects that `branch_object_names` returns."""
    first, *others = branch_object_names(timeline)
    # The first object determines the branch's id, which must survive an interruption.
    if others:
        store.delete(others)
    store.delete([first])
