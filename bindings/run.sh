#!/bin/sh
# Builds and tests every binding whose toolchain is here, and names the others.
#
#   run.sh [NAME...]
#
# A binding is tested by its own tests, by the conformance kit (all rules), and against a secured
# three-node cluster whose nodes are killed while it counts; the counter, against a played cluster.
# Last, those that passed contend with Python for one lock while leaders are killed.
# Goes on after a failure; exits with 1 if there was one.
set -u
cd "$(dirname "$0")" || exit 1
kit=$PWD/../.venv/bin/dkvctl
build=$PWD/../build
failed=
passed=

# kept DRIVER...: the kit finds no rule broken, and the driver offers all that the kit can test.
kept() {
  "$kit" conformance client -- "$@" >"$build/conformance.log" 2>&1 \
    && ! grep -q 'does not offer' "$build/conformance.log" \
    && tail -1 "$build/conformance.log" && return
  cat "$build/conformance.log"
  return 1
}

# sound PROGRAM...: the counter takes no late step for a lost one, and sees one that is lost.
sound() {
  (cd .. && .venv/bin/python -m tests.system.bindings.counting "$@")
}

# exact PROGRAM...: its counters stay exact while each node is killed once.
exact() {
  sh with_cluster.sh --kill "$@" --seconds 9
}

try_cpp() {
  cmake -S cpp -B "$build/cpp" -DCMAKE_BUILD_TYPE=Release >/dev/null \
    && cmake --build "$build/cpp" >/dev/null \
    && ctest --test-dir "$build/cpp" --output-on-failure \
    && kept "$build/cpp/dkv-driver" \
    && sound "$build/cpp/dkv-counter" \
    && rm -rf "$build/cpp-installed" "$build/cpp-example" \
    && cmake --install "$build/cpp" --prefix "$build/cpp-installed" >/dev/null \
    && cmake -S cpp/example -B "$build/cpp-example" -DCMAKE_PREFIX_PATH="$build/cpp-installed" \
      >/dev/null \
    && cmake --build "$build/cpp-example" >/dev/null \
    && sh with_cluster.sh sh cpp/test/readme.sh "$build/cpp-example"
}

try_ruby() {
  (cd ruby && rake test) \
    && kept ruby ruby/programs/driver.rb \
    && sound ruby "$PWD/ruby/programs/counter.rb"
}

# packaged_rust: the programs of the README build against the packaged crate; the first one runs,
# and the second one is elected.
packaged_rust() (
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
    && cd "$CARGO_TARGET_DIR/debug" && sh "$build/../bindings/with_cluster.sh" sh -ec '
      test "$(./readme-1 | xargs)" = "written: true seen: done"
      mkfifo "$0/said"
      ./readme-2 a >"$0/said" &
      head -1 "$0/said" | grep "^a leads with token" && kill $!' "$app"
)

try_rust() {
  (cd rust && cargo test --quiet && cargo build --quiet --release --examples) \
    && (cd rust && sh ../with_cluster.sh cargo test --quiet --test live) \
    && packaged_rust \
    && kept rust/target/release/examples/dkv-driver \
    && sound "$PWD/rust/target/release/examples/dkv-counter" \
    && exact rust/target/release/examples/dkv-counter
}

# binding NAME COMMAND MODULE: tries it, if the command and what it builds on are here.
binding() {
  if ! command -v "$2" >/dev/null || ! sh -c "$3" >/dev/null 2>&1; then
    echo "$1: skipped, its toolchain is not here (see bindings/$1/README.md)"
    return
  fi
  echo "$1:"
  if "try_$1"; then passed="$passed $1"; else echo "$1: FAILED"; failed="$failed $1"; fi
}

mkdir -p "$build"
for name in ${*:-cpp ruby rust}; do
  case $name in
    cpp) binding cpp cmake 'pkg-config --exists libzmq libsodium' ;;
    ruby) binding ruby rake 'ruby -e "require %q(ffi-rzmq); require %q(msgpack)"' ;;
    rust) binding rust cargo 'pkg-config --exists libzmq' ;;
    *) echo "$name: there is no such binding"; failed="$failed $name" ;;
  esac
done
if [ -n "$passed" ]; then
  echo "one lock and one watch for python$passed:"
  (cd .. && .venv/bin/python -m tests.system.bindings.contention $passed) \
    || failed="$failed contention"
fi
[ -z "$failed" ] || { echo "failed:$failed"; exit 1; }
