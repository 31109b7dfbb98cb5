#!/bin/sh
# Builds and tests every binding whose toolchain is installed, and reports the others as skipped.
# If GCC or CMake is missing or too old for the C++ client, micromamba installs it into build/tools.
#
#   run.sh [NAME...]
#
# Each binding runs its own tests, the conformance suite, and its counter program against both a
# fake cluster and a real one whose nodes are killed. The bindings that pass then compete with the
# Python client for one lock during failovers. Continues after a failure, then exits with code 1.
set -u
cd "$(dirname "$0")" || exit 1
root=$(cd .. && pwd)
build=$root/build
failed=
passed=

# check_conformance DRIVER...: the driver must follow all rules and advice, with every feature.
check_conformance() {
  PYTHONPATH=.. "$root/.venv/bin/python" -m bindings.conformance -- "$@" \
    >"$build/conformance.log" 2>&1 \
    && ! grep -q -e 'does not offer' -e 'advice is not followed' "$build/conformance.log" \
    && tail -1 "$build/conformance.log" && return
  cat "$build/conformance.log"
  return 1
}

# check_cleanup DRIVER...: a revocation must not overtake the grant that it undoes.
check_cleanup() {
  PYTHONPATH=.. "$root/.venv/bin/python" -m tests.system.bindings.cleanup_check "$@"
}

# check_counter_program PROGRAM...: it must detect a lost write, and tolerate a delayed one.
check_counter_program() {
  (cd .. && .venv/bin/python -m tests.system.bindings.counter_check "$@")
}

# check_counter_failover PROGRAM...: the counters must stay exact while each node is killed once.
check_counter_failover() {
  sh with_cluster.sh --kill "$@" --seconds 9
}

# find_tool PROGRAM VERSION: prints the path of a PROGRAM of at least that version.
find_tool() {
  for tool in "$1" "$1-$2" "$build/tools/$1/bin/$1"; do
    found=$("$tool" --version 2>/dev/null | grep -oE '[0-9]+(\.[0-9]+)+' | head -1)
    printf '%s\n' "$2" "$found" | sort -CV && command -v "$tool" && return
  done
  return 1
}

# get_tool PROGRAM VERSION PACKAGE: like find_tool, but fetches a missing one. Each has its own
# prefix, because the libraries beside the compiler take precedence over the system's.
get_tool() {
  find_tool "$1" "$2" && return
  echo "Installing $1 $2 into build/tools/$1 ..." >&2
  rm -rf "$build/tools/$1"
  micromamba create --yes --quiet --prefix "$build/tools/$1" \
    --override-channels --channel conda-forge "$3=$2" >&2 && find_tool "$1" "$2"
}

can_build_cpp() {
  pkg-config --exists libzmq libsodium || return
  command -v micromamba && return
  find_tool cmake 4.4 && { [ -n "${CXX:-}" ] || find_tool g++ 16; }
}

# build_cpp SOURCE DIRECTORY OPTION: any warning fails the build.
build_cpp() {
  "$cmake" -S "$1" -B "$2" "$3" -DCMAKE_COMPILE_WARNING_AS_ERROR=ON \
    -DCMAKE_LINK_WARNING_AS_ERROR=ON >/dev/null && "$cmake" --build "$2" >/dev/null
}

test_cpp() (
  cmake=$(get_tool cmake 4.4 cmake) && CXX=${CXX:-$(get_tool g++ 16 gxx)} || exit
  # conda-forge's compiler sees the system's headers and libraries only with this flag.
  case $($CXX -dumpmachine) in *-conda-*) CXXFLAGS="--sysroot=/ ${CXXFLAGS:-}" ;; esac
  export CXX CXXFLAGS
  # CMake would keep the compiler and the flags of an earlier build.
  toolchain=$(echo "$cmake $CXX ${CXXFLAGS:-}" && $CXX --version)
  [ "$toolchain" = "$(cat "$build/cpp/toolchain" 2>/dev/null)" ] || rm -rf "$build/cpp"
  mkdir -p "$build/cpp" && echo "$toolchain" >"$build/cpp/toolchain" \
    && build_cpp cpp "$build/cpp" -DCMAKE_BUILD_TYPE=Release \
    && "${cmake%/*}/ctest" --test-dir "$build/cpp" --output-on-failure \
    && check_conformance "$build/cpp/dkv-driver" \
    && check_cleanup "$build/cpp/dkv-driver" \
    && check_counter_program "$build/cpp/dkv-counter" \
    && rm -rf "$build/cpp-installed" "$build/cpp-example" \
    && "$cmake" --install "$build/cpp" --prefix "$build/cpp-installed" >/dev/null \
    && build_cpp cpp/example "$build/cpp-example" -DCMAKE_PREFIX_PATH="$build/cpp-installed" \
    && sh with_cluster.sh sh cpp/test/readme.sh "$build/cpp-example"
)

test_ruby() {
  (cd ruby && rake test) \
    && check_conformance ruby ruby/programs/driver.rb \
    && check_cleanup ruby ruby/programs/driver.rb \
    && check_counter_program ruby "$PWD/ruby/programs/counter.rb"
}

# Builds the README's two examples against the packaged crate, and checks their output.
check_rust_package() (
  app=$build/rust-app
  export CARGO_TARGET_DIR="$PWD/rust/target"
  rm -rf "$app" && mkdir -p "$app/src/bin" \
    && (cd rust && cargo package --quiet --allow-dirty --no-verify) \
    && version=$(cd rust && cargo pkgid | sed 's/.*[@#]//') \
    && tar -xmzf "rust/target/package/dkv-$version.crate" -C "$app" \
    && cd "$app" && cp "dkv-$version/Cargo.lock" . \
    && printf '[package]\nname = "app"\nedition = "2024"\n' >Cargo.toml \
    && awk '/^```/ { file = /rust/ ? "src/bin/readme-" ++n ".rs" : ""; next } file { print >file }' \
      "dkv-$version/README.md" \
    && cargo add --quiet dkv --path "dkv-$version" && cargo build --quiet \
    && cd "$CARGO_TARGET_DIR/debug" && sh "$root/bindings/with_cluster.sh" sh -ec '
      test "$(./readme-1 | xargs)" = "written: true seen: done"
      mkfifo "$0/output"
      ./readme-2 a >"$0/output" &
      head -1 "$0/output" | grep "^a is the leader with token" && kill $!' "$app"
)

test_rust() {
  (cd rust && cargo test --quiet && cargo build --quiet --release --examples) \
    && (cd rust && sh ../with_cluster.sh cargo test --quiet --test live) \
    && check_rust_package \
    && check_conformance rust/target/release/examples/dkv-driver \
    && check_cleanup rust/target/release/examples/dkv-driver \
    && check_counter_program "$PWD/rust/target/release/examples/dkv-counter" \
    && check_counter_failover rust/target/release/examples/dkv-counter
}

# binding NAME COMMAND PROBE: tests a binding if COMMAND exists and the dependency PROBE succeeds.
binding() {
  if ! command -v "$2" >/dev/null || ! eval "$3" >/dev/null 2>&1; then
    echo "$1: skipped, toolchain not installed (see bindings/$1/README.md)"
    return
  fi
  echo "$1:"
  if "test_$1"; then passed="$passed $1"; else echo "$1: FAILED"; failed="$failed $1"; fi
}

mkdir -p "$build"
for name in ${*:-cpp ruby rust}; do
  case $name in
    cpp) binding cpp pkg-config can_build_cpp ;;
    ruby) binding ruby rake 'ruby -e "require %q(ffi-rzmq); require %q(msgpack)"' ;;
    rust) binding rust cargo 'pkg-config --exists libzmq' ;;
    *) echo "unknown binding '$name'; choose cpp, ruby or rust"; failed="$failed $name" ;;
  esac
done
if [ -n "$passed" ]; then
  echo "cross-language lock and watch test (python$passed):"
  (cd .. && .venv/bin/python -m tests.system.bindings.contention $passed) \
    || failed="$failed contention"
fi
[ -z "$failed" ] || { echo "failed:$failed"; exit 1; }
