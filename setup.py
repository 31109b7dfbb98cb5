"""Builds dkv. With DKV_COMPILE=1, mypyc compiles the modules that a node runs for each request.

pyproject.toml describes the package. DKV_COMPILE_OPTIMIZE is the C compiler's level, 0 to 3.
docs/decisions/process.md has the reasons, CONTRIBUTING.md the rules for compiled code.
"""

import ast
import io
import os
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

COMPILER = "mypy==2.5.*"  # another version makes other code: run `make test-long` before a change

# Letters and the client protocol (dkv/wire) are not here: their annotations drive
# validation, and clients shall load no compiled code.
COMPILED = (
    "dkv/actors/consensus/*.py",
    "dkv/actors/gateway/*.py",
    "dkv/actors/log/*.py",
    "dkv/actors/machine/*.py",
    "dkv/actors/net/*.py",
    "dkv/actors/process/event_loop.py",
    "dkv/actors/storage/*.py",
    "dkv/letters/address.py",
    "dkv/cluster/*.py",
    "dkv/counters.py",
    "dkv/kv/*.py",
    "dkv/kv/reads/*.py",
    "dkv/raft/*.py",
)
PLAIN = (
    "*/__init__.py",
    # They judge what strangers and operators give, outside the path of a request.
    "dkv/actors/net/credentials.py",
    "dkv/actors/net/authenticator.py",
    "dkv/actors/storage/data_dir.py",
    "dkv/actors/storage/former.py",
    "dkv/actors/storage/local_settings.py",
    "dkv/kv/reads/backup.py",
)


def modules() -> list[str]:
    """Return the files to compile."""
    found = sorted(path for pattern in COMPILED for path in Path().glob(pattern))
    return [str(path) for path in found if not any(map(path.match, PLAIN))]


def extensions() -> list[Extension]:
    """Translate the modules to C. Exits if mypyc would change what the code does."""
    from mypyc.build import mypycify

    for file in modules():
        for node in ast.walk(ast.parse(Path(file).read_text())):
            if isinstance(node, ast.MatchStar) and node.name:
                sys.exit(f"{file}:{node.lineno}: compiled, this fails for a tuple. Write `*_`.")

    # pyproject.toml names packages to check, and mypy takes either those or files.
    options = ["--config-file=", "--ignore-missing-imports", "--disable-error-code=assignment"]
    said = io.StringIO()
    try:
        with redirect_stdout(said):
            found = mypycify(
                [*options, "--follow-imports=silent", *modules()],
                opt_level=os.environ.get("DKV_COMPILE_OPTIMIZE", "2"),
                debug_level="0",
                multi_file=True,
                group_name="dkv_compiled",
                target_dir="build/mypyc",
            )
    finally:
        print(said.getvalue(), end="", file=sys.stderr)
    if "generator comprehension as list" in said.getvalue():
        sys.exit("mypyc would make lists of these. Write a list, or a function that yields.")
    return found


class BuildOnAllCores(build_ext):
    """setuptools compiles the C files of one extension one after the other."""

    def build_extensions(self) -> None:
        compile_files = self.compiler.compile

        def compile_each(sources: list[str], **options: object) -> list[str]:
            with ThreadPoolExecutor(os.cpu_count()) as pool:
                return list(pool.map(lambda source: compile_files([source], **options)[0], sources))

        self.compiler.compile = compile_each
        super().build_extensions()


if __name__ == "__main__" and os.environ.get("DKV_COMPILE") == "1":
    # mypyc reads the types of the libraries. pip first asks what a build needs, and installs that.
    needs = tomllib.loads(Path("pyproject.toml").read_text())["project"]["dependencies"]
    is_building = not {"bdist_wheel", "build_ext"}.isdisjoint(sys.argv)
    setup(
        setup_requires=[COMPILER, *needs],
        ext_modules=extensions() if is_building else [],
        cmdclass={"build_ext": BuildOnAllCores},
    )
elif __name__ == "__main__":
    setup()
