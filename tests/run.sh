#!/bin/sh
# Run the suites, each with its time. `long` runs more of each.
set -u
cd "$(dirname "$0")/.."
python=.venv/bin/python
priority="" # a command that lowers it
report="-rfEs --durations 5"
start=$(date +%s)
failed=$(mktemp) # the names of the suites that have failed
trap 'rm -f "$failed"' EXIT
trap 'exit 130' INT TERM

if [ "${1:-}" = long ]; then
    export DKV_LONG=1 DKV_SEEDS="${DKV_SEEDS:-200}" DKV_IMAGES="${DKV_IMAGES:-20000}"
    export DKV_SIM_SEEDS="${DKV_SIM_SEEDS:-2000}" PYTEST_TIMEOUT=7200
fi

# step NAME ARGUMENTS...: run Python with these arguments.
step() {
    name=$1 began=$(date +%s)
    shift
    echo "== $name"
    $priority "$python" "$@" </dev/null || echo "$name" >>"$failed"
    echo "== $name took $(($(date +%s) - began)) s"
}

# suite FOLDER WORKERS: `auto` for small tests that do not disturb each other, 2 where tests wait more
# than they compute, 0 for those that use all cores by themselves or measure time.
# A third word `loadfile` gives each file to one worker, so that its fixtures run once.
suite() {
    step "$1" -m pytest "tests/$1" -n "$2" ${3:+--dist "$3"} $report
}

real_processes() {
    suite golden 0
    suite system/conformance 2 loadfile
    suite system/library 2
    suite system/commands 2
    suite system/real 2
    suite system/attacks 2
    suite system/field 2
    suite system/promises 2
    suite system/chaos 0
    [ -z "${DKV_LONG:-}" ] || suite system/bindings 0 # builds are long
}

# These know no real time, so they can use the cores while the real processes wait.
simulations() {
    priority="chrt --idle 0"
    $priority true 2>/dev/null || priority="nice -n 19"
    export PYTEST_TIMEOUT="${PYTEST_TIMEOUT:-900}"
    suite simulation/scenarios auto
    suite simulation/scripts 0
    suite simulation/random 0
    step seeds -m tests.simulation.random --seeds "${DKV_SIM_SEEDS:-20}"
    suite simulation/mutants auto
}

# Where Python may not write what it compiles, hundreds of processes would compile it all again.
"$python" -m compileall -q actors cli dkv tests || exit 1
# In one run, so that the many short tests fill the gaps beside the few long ones.
step storage,unit -m pytest tests/storage tests/unit -n auto --dist worksteal $report
simulations 2>&1 | {
    real_processes
    cat # what the simulations have printed meanwhile
}
verdict=passed
[ ! -s "$failed" ] || verdict="FAILED: $(xargs <"$failed")"
echo "== all suites: $(($(date +%s) - start)) s, $verdict"
[ ! -s "$failed" ]
