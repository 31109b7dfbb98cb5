"""Explain why a cluster's feature level is below the one that this release supports."""

import re
from collections.abc import Sequence

from dkv._release import BOOTSTRAP_LEVEL, FIRST_VERSION_BY_LEVEL
from dkv_services.admin.monitoring.cluster_status import NodeReport


def describe_feature_level(reports: Sequence[NodeReport]) -> list[str]:
    """Return a sentence for each thing that holds the level back, and for each useless cap."""
    statuses = {report.name: report.status.consensus for report in reports if report.status}
    level = max((status.feature_level for status in statuses.values()), default=0)
    reasons = []
    for cap in sorted({status.feature_level_max or 0 for status in statuses.values()} - {0}):
        names = ", ".join(name for name in statuses if statuses[name].feature_level_max == cap)
        is_useless = level > cap
        effect = (
            "has no effect because the level cannot be lowered"
            if is_useless
            else f"caps it at {cap}"
        )
        reasons.append(f"--feature-level-max on {names} {effect}")
    if level > BOOTSTRAP_LEVEL and (needed := FIRST_VERSION_BY_LEVEL.get(level + 1)):
        members = [report for report in reports if report.name]
        if old := [member.name for member in members if _is_older(member.version, needed)]:
            version = ".".join(map(str, needed))
            reasons.append(f"level {level + 1} needs dkv {version} or later on {', '.join(old)}")
        if down := [member.name for member in members if member.error]:
            reasons.append(f"it cannot rise until you start or remove {', '.join(down)}")
    return [f"The cluster's feature level is {level}; {reason}" for reason in reasons]


def _is_older(version: str | None, needed: tuple[int, int]) -> bool:
    match = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", version or "")
    return match is not None and (int(match[1]), int(match[2])) < needed
