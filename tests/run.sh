#!/bin/sh
# run.sh quick|system|long: run the tests of `make test`, `make test-system` or `make test-long`.
# tests/conftest.py says which these are. A step prints one line, or all its output if it fails.
set -u
cd "$(dirname "$0")/.."
python=$PWD/.venv/bin/python
priority="" # a command that lowers it
start=$(date +%s)
logs=$(mktemp -d)
trap 'rm -rf "$logs"' EXIT
trap 'exit 130' INT TERM

# step NAME ARGUMENTS...: run Python with these arguments.
step() {
    name=$1 log="$logs/$1.log" began=$(date +%s)
    shift
    $priority "$python" "$@" </dev/null >"$log" 2>&1
    case $? in
    0) ;;
    5) return ;; # pytest: this target has no test there
    *) cat "$log" && echo "$name" >>"$logs/failed" ;;
    esac
    result=$(tail -n 1 "$log" | sed -E 's/, [0-9]+ deselected//; s/ in [0-9.]+s.*//')
    printf '%-28s %4d s   %s\n' "$name" $(($(date +%s) - began)) "$result"
    sed -nE 's/^SKIPPED \[[0-9]+\] ([^:]*)(:[0-9]+)?: (.*)/    skipped in \1: \3/p' "$log" | sort -u
}

# suite NAME WORKERS ARGUMENTS...: run this target's tests in some folders. WORKERS is `auto` for
# tests that do not disturb each other, 2 where they wait more than they compute, and 0 for those
# that use all cores by themselves.
suite() {
    name=$1 workers=$2
    shift 2
    step "$name" -m pytest -m "$marks" -rfEs -n "$workers" --maxprocesses 8 "$@"
}

# Everything that the other steps leave out.
units() {
    suite "unit tests" auto --dist worksteal tests \
        --ignore tests/storage --ignore tests/simulation --ignore tests/system --ignore tests/golden
}

real_processes() {
    if [ "$target" = quick ]; then
        suite "real processes" 0 tests/system tests/golden
        return
    fi
    # One fixture runs all cases of a file, so one worker gets the whole file.
    suite "conformance kit" 2 --dist loadfile tests/system/conformance
    suite "real processes" 2 tests/system tests/golden --ignore tests/system/conformance \
        --ignore tests/system/chaos --ignore tests/system/compose --ignore tests/system/kubernetes
    suite "real processes under faults" 0 tests/system/chaos
}

# What meets input from outside, again with the tree of `make compiled`. Compiled code raises
# TypeError where a value does not fit its annotation, which would end a node.
compiled() (
    cd build/compiled 2>/dev/null || return
    export PYTHONPATH="$PWD" PYTEST_TIMEOUT=600
    unset DKV_LONG DKV_SEEDS
    marks="not long"
    suite "compiled: fuzzing" auto tests/unit/dkv/test_fuzz*.py tests/system/conformance/test_fuzz.py
    step "compiled: random clusters" -m tests.simulation.random --from 1 --seeds 10
    suite "compiled: protocol" 2 --dist loadfile tests/system/conformance/test_node_*.py
    suite "compiled: attacks" 2 tests/system/attacks tests/system/network/test_bad_input.py
)

# These know no real time, so they can use the cores while the real processes wait.
simulations() {
    priority="chrt --idle 0"
    $priority true 2>/dev/null || priority="nice -n 19"
    [ "$target" != quick ] || priority="nice -n 3" # here they are most of the work
    export PYTEST_TIMEOUT="${PYTEST_TIMEOUT:-900}"
    suite "storage" auto --dist worksteal tests/storage
    suite "scenarios and mutants" auto --dist worksteal tests/simulation
    step "$seeds random clusters" -m tests.simulation.random --from "$first" --seeds "$seeds"
}

target=${1:-quick}
case $target in
quick)
    marks="not slow and not long" first=1 seeds=6
    echo "Testing dkv. This takes about three minutes on two cores."
    ;;
system)
    marks="slow and not long and not etcd_long" first=7 seeds=14
    echo "Running what \`make test\` leaves out. This takes about 15 minutes on two cores."
    ;;
long)
    marks="long or grows" first=21 seeds=${DKV_SIM_SEEDS:-200}
    export DKV_LONG=1 DKV_SEEDS="${DKV_SEEDS:-20}" PYTEST_TIMEOUT=3600
    echo "Running the long tests. This takes about two hours on two cores."
    ;;
*) echo "usage: $0 quick|system|long" >&2 && exit 2 ;;
esac

# Where Python may not write what it compiles, hundreds of processes would compile it all again.
"$python" -m compileall -q -x '/test_' actors cli dkv tests || exit 1
units
# A pipe, unlike `&`, lets Ctrl-C reach both sides.
{ simulations >&3 | real_processes; } 3>&1
[ "$target" != long ] || compiled
if [ -s "$logs/failed" ]; then
    echo "FAILED after $(($(date +%s) - start)) s: $(paste -s -d , "$logs/failed" | sed 's/,/, /g')"
    exit 1
fi
echo "All passed in $(($(date +%s) - start)) s."
