"""Generate Python classes and type stubs from the etcd port's .proto file.

The output is committed, so installing dkv needs no protobuf compiler. This script needs the
`proto` dependency group. Generated code only runs on a protobuf at least as new as its compiler,
so that group pins the grpcio-tools release that matches dkv's minimum protobuf version.
"""

import argparse
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parent.parent
PROTO_FILE = Path("dkv/etcd/proto/etcd.proto")
GENERATED_FILES = (PROTO_FILE.with_name("etcd_pb2.py"), PROTO_FILE.with_name("etcd_pb2.pyi"))


def generate(output_root: Path) -> None:
    """Write the generated files below `output_root`."""
    # Unlike protoc's own stubs, mypy-protobuf's also check the names passed to `HasField`.
    stub_plugin = Path(sys.executable).with_name("protoc-gen-mypy")
    arguments = [
        "--proto_path=.",
        f"--plugin={stub_plugin}",
        f"--python_out={output_root}",
        f"--mypy_out=quiet:{output_root}",
        str(PROTO_FILE),
    ]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *arguments], cwd=ROOT, check=True)


def check() -> None:
    """Exit with an error if a generated file is missing or out of date."""
    with TemporaryDirectory() as directory:
        generate(Path(directory))
        for path in GENERATED_FILES:
            expected = (directory / path).read_bytes()
            if not (ROOT / path).exists() or (ROOT / path).read_bytes() != expected:
                sys.exit(f"{path} is out of date: run `make proto`")


def main() -> None:
    """Generate or check the files, depending on the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only check that files are up to date")
    if parser.parse_args().check:
        check()
    else:
        generate(ROOT)


if __name__ == "__main__":
    main()
