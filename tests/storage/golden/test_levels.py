"""Nothing is added to a feature level, or changed in it, once it has been released."""

import json
from pathlib import Path
from unittest.mock import patch

import pytest
from packaging.version import Version

from dkv import __version__
from dkv._protocol.txn import TARGETS, Target
from dkv._release import CURRENT_RELEASE
from tests.storage.golden import levels
from tests.support.compatibility.releases import CURRENT, RELEASES, is_released


def check_levels(release: Path) -> None:
    """Fail with advice unless the levels that a release has recorded still mean the same."""
    recorded = json.loads((release / "levels.json").read_text())
    level = recorded["level"]
    old = recorded["features"].items()
    new = {item for item in levels.generate_record()["features"].items() if item[1] <= level}
    changes = [f"added to level {number}: {name}" for name, number in sorted(new - old)]
    changes += [f"removed from level {number}: {name}" for name, number in sorted(old - new)]
    if not changes:
        return
    advice = "run `make regenerate`"
    if is_released(release):
        advice = (
            f"level {level} was released with dkv {release.name}, so members of that release would "
            "diverge during an upgrade. Restore what was removed. Declare what was added with the "
            'next level (see "Changing the protocol" in CONTRIBUTING.md). If it has no `level`, '
            "make its code check the cluster's level, and list it in `CHECKED_BY_HAND` in "
            "tests/storage/golden/levels.py"
        )
    pytest.fail("\n".join((*changes, advice)), pytrace=False)


@pytest.mark.parametrize("release", sorted(f.parent.name for f in RELEASES.glob("*/levels.json")))
def test_recorded_levels_are_unchanged(release: str) -> None:
    check_levels(RELEASES / release)


def test_current_level_is_recorded() -> None:
    advice = "run `make regenerate`"
    if is_released(CURRENT):
        advice = f"a new level needs a new minor version, because {CURRENT.name} has been released"
    recorded = [json.loads(file.read_text())["level"] for file in RELEASES.glob("*/levels.json")]
    assert max(recorded) == CURRENT_RELEASE.level, advice


def test_only_a_prerelease_has_an_open_level() -> None:
    assert Version(__version__).is_prerelease or is_released(CURRENT), "run `make regenerate`"
    earlier = {file.parent for file in RELEASES.glob("*/expected.json")} - {CURRENT}
    assert all(map(is_released, earlier)), "an earlier release lacks its file `released`"


def test_this_release_supports_every_declared_level() -> None:
    features = levels.generate_record()["features"]
    too_new = [name for name, level in features.items() if level > CURRENT_RELEASE.level]
    assert not too_new, "raise the level of CURRENT_RELEASE in dkv/_release.py"


def test_addition_to_a_released_level_fails_with_advice(tmp_path: Path) -> None:
    (tmp_path / "levels.json").write_text(json.dumps(levels.generate_record()))
    (tmp_path / "released").touch()
    with patch.dict(TARGETS, novel=Target(int, CURRENT_RELEASE.level + 1)):
        check_levels(tmp_path)
    for target in (Target(int), Target(int, CURRENT_RELEASE.level)):
        with (
            patch.dict(TARGETS, novel=target),
            pytest.raises(pytest.fail.Exception, match=r"(?s)compare target novel.*next level"),
        ):
            check_levels(tmp_path)
