# Every target sets up what it needs. Bare `make` says what there is.
# PYTHON=...: another than the system's (tools/venv.sh says why that one).
.DEFAULT_GOAL := help
SHELL := /bin/sh
PYTHON ?=
VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
TEST := $(VENV)/.ready-test
DEV := $(VENV)/.ready-dev
DOCS := $(VENV)/.ready-docs
DRAW := $(VENV)/.ready-bench
RELEASE := $(VENV)/.ready-release

.PHONY: help run test test-system test-long sim mutants chaos check certs format clean
.PHONY: compose-up compose-test compose-down kubernetes-yaml kubernetes-test
.PHONY: bindings docs docs-tables etcd-test
.PHONY: bench bench-check bench-scale bench-tail bench-plots wheel compiled
.PHONY: check-workflows packages pins

FROM ?= 1
SEEDS ?= 300

help:  ## Show this.
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 17

run: $(READY)  ## Start a secured three-node cluster on this machine (Ctrl-C stops it).
	@$(BIN)/dkv local

test: $(TEST)  ## Unit tests, simulated clusters, and the main paths with real processes (3 minutes).
	@sh tests/run.sh quick

test-system: $(TEST)  ## What `make test` leaves out: attacks, faults, all mutants (15 minutes).
	@sh tests/run.sh system

test-long: $(TEST)  ## Many more seeds, crash images and kills, the bindings, the compiled build (2 hours).
	@if $(CAN_COMPILE); then $(MAKE) -s compiled; fi
	@sh tests/run.sh long

mutants: $(DEV)  ## Put seeded bugs into the tests' world, one by one, and look for each (long).
	@nice $(BIN)/python -m tests.simulation.mutants $(NAMES)

sim: $(DEV)  ## Play SEEDS simulated clusters, from seed FROM on, on all cores.
	@nice $(BIN)/python -m tests.simulation.random --seeds $(SEEDS) --from $(FROM)

RUNS ?= 5
SECONDS ?= 30
chaos: $(DEV)  ## Harm real processes: RUNS=5 SECONDS=30 SEED=… KIND=… (needs root).
	@$(BIN)/python -m tests.system.chaos --runs $(RUNS) --seconds $(SECONDS) \
		$(if $(SEED),--seed $(SEED)) $(if $(KIND),--kind $(KIND))

bench: $(TEST)  ## dkv and its etcd port beside etcd (11 minutes): ROUNDS=5 BENCH="--only dkv zookeeper …".
	@if $(CAN_COMPILE); then $(MAKE) -s compiled; fi
	@$(BIN)/python -m benchmarks.bench.compare --rounds $(ROUNDS) $(BENCH)

ROUNDS ?= 5
bench-check: $(TEST)  ## CPU an operation against the commit BASE=…; fails beyond 10 % worse.
	@test -n "$(BASE)" || { echo "say against which commit: make bench-check BASE=…"; exit 2; }
	@$(BIN)/python -m benchmarks.bench.check --rounds $(ROUNDS) $(BENCH) "$(BASE)"

bench-scale: $(READY)  ## dkv against keys, value size, nodes, connections (BENCH="--most-keys …").
	@$(BIN)/python -m benchmarks.bench.scale $(BENCH)

bench-tail: $(READY)  ## Longest stall of a steady load; small puts beside large ones.
	@$(BIN)/python -m benchmarks.bench.tail $(BENCH)

bench-plots: $(DRAW)  ## Draw build/bench*.json into docs/plots/.
	@$(BIN)/python -m benchmarks.bench.plots $(FILES)

COMPOSE = $(shell docker compose version >/dev/null 2>&1 && echo docker compose || echo docker-compose)

compose-up:  ## Three secured nodes in containers; all knobs are in compose/.env (BASE_IMAGE=…).
	@base=$$(sh compose/base.sh "$(BASE_IMAGE)") && cd compose \
		&& DKV_BASE_IMAGE=$$base $(COMPOSE) up --detach --build

compose-test: $(DEV)  ## Abuse such a cluster, of its own, step by step (needs a Docker engine).
	@BASE_IMAGE="$(BASE_IMAGE)" $(BIN)/python -m pytest tests/system/compose -s -rs --timeout 1200

compose-down:  ## Remove the containers of compose-up; VOLUMES=1 its data and certificates, too.
	@cd compose && $(COMPOSE) down --remove-orphans $(if $(VOLUMES),--volumes)

kubernetes-yaml:  ## Render kubernetes/dkv.yaml from the chart, and give the chart compose's alerts (needs Helm).
	@cp compose/alerts.yml kubernetes/dkv/alerts.yml
	@plain=$$(helm template dkv kubernetes/dkv --no-hooks) && printf '%s\n' \
		'# Three nodes of dkv, for any namespace: see docs/kubernetes.md. `make kubernetes-yaml` writes this file.' \
		"$$plain" >kubernetes/dkv.yaml

kubernetes-test: $(DEV)  ## The chart on a real Kubernetes, under load (15 minutes): TESTS=word.
	@test -n "$(KUBE_CLUSTER)" || sh tests/system/kubernetes/cluster.sh check
	@$(BIN)/python -m pytest tests/system/kubernetes -vv -s -rsf --tb short --timeout 1200 -k "$(TESTS)"

etcd-test: $(DEV)  ## The etcd port under Kubernetes, Patroni, kills and junk (30 minutes): TESTS=word.
	@DKV_ETCD_LONG=1 $(BIN)/python -m pytest tests/system/etcd -m etcd_long -vv -s -rsf --tb short \
		--timeout 1800 -k "$(TESTS)"

# Always from nothing: Sphinx warns only of the pages that it reads, and keeps those that are gone.
SITE = rm -rf build/site && $(BIN)/sphinx-build --quiet --fail-on-warning --conf-dir docs/site . build/site

docs: $(DOCS)  ## Build the documentation site, with search, into build/site/.
	@$(SITE)
	@echo "Open build/site/index.html, or serve it: $(BIN)/python -m http.server -b localhost -d build/site"

docs-tables: $(READY)  ## Write the documents' tables of metrics, log reasons and codes.
	@$(BIN)/python -m tools.docs_tables

check: $(DEV) check-workflows  ## Format, lint, types, import directions, links, the site and the chart.
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/python -m compileall -q actors cli dkv
	$(BIN)/python -m pytest tests/unit/project/test_imports.py tests/unit/project/test_markdown.py
	$(SITE)
	@if command -v helm >/dev/null; then helm lint --strict --quiet kubernetes/dkv; \
		else echo "The chart is not linted: Helm is not installed."; fi

check-workflows: $(DEV)
	$(BIN)/zizmor --offline --quiet --strict-collection .github
	@if command -v actionlint >/dev/null; then actionlint .github/workflows/*.yml; \
		else echo "The workflows are audited, but not linted: actionlint is not installed."; fi

bindings: $(READY)  ## Build and test the clients in other languages: NAMES="cpp ruby rust".
	@nice sh bindings/run.sh $(NAMES)

certs: $(READY)  ## Make an authority and certificates for n1, n2, n3 and an admin in certs/.
	@$(BIN)/dkvctl certs cluster n1 n2 n3

wheel: $(READY)  ## Build dist/*.whl: dkv, plain and compiled, and all that it and its etcd port need.
	@rm -rf dist build/lib build/bdist.*
	@$(BIN)/pip wheel --quiet --disable-pip-version-check --use-pep517 --wheel-dir dist '.[etcd]'
	@rm -rf build/lib
	@if $(CAN_COMPILE); then $(MAKE) -s $(COMPILED) && cp build/compiled/*.whl dist; fi
	@ls dist

packages: $(RELEASE)  ## Build and check what a release publishes: source archive and plain wheel.
	@rm -rf build/packages
	@$(BIN)/python -m build --quiet --outdir build/packages
	@$(BIN)/twine check --strict build/packages/*

pins: $(RELEASE)  ## Pin the image's packages, and those that build it, to their newest versions.
	@{ echo setuptools; sed -n 's/^COMPILER = "\([^"]*\)".*/\1/p' setup.py; } \
		| $(BIN)/uv pip compile pyproject.toml - --extra dashboard --extra etcd --quiet --upgrade \
		--universal --python-version 3.11 --no-annotate --custom-compile-command 'make pins' \
		--output-file compose/constraints.txt

OPTIMIZE ?= 2
COMPILED := build/compiled/.ready-O$(OPTIMIZE)
CAN_COMPILE = { command -v $${CC:-gcc} >/dev/null && test -f "$$($(BIN)/python -c \
	'import sysconfig; print(sysconfig.get_path("include"))')/Python.h"; } || { echo >&2 \
	"No compiled build: it needs a C compiler and Python's headers (apt-get install gcc python3-dev)."; \
	rm -rf build/compiled; false; }

compiled: $(COMPILED)  ## Unpack the compiled build into build/compiled/, with the tests (minutes).
	@rm -rf build/compiled/tests build/compiled/docs
	@cp -R tests docs pyproject.toml build/compiled

$(COMPILED): setup.py pyproject.toml $(shell find actors cli dkv -name '*.py') | $(READY)
	@$(CAN_COMPILE)
	@echo "Compiling with mypyc. This takes some minutes."
	@rm -rf build/compiled build/mypyc build/lib.* build/temp.* build/bdist.*
	@DKV_COMPILE=1 DKV_COMPILE_OPTIMIZE=$(OPTIMIZE) $(BIN)/pip wheel --quiet --no-deps \
		--disable-pip-version-check --use-pep517 --wheel-dir build/compiled .
	@rm -rf build/mypyc build/lib.* build/temp.*
	@cd build/compiled && $(abspath $(BIN))/python -m zipfile --extract *.whl . \
		&& $(abspath $(BIN))/python -m compileall -q dkv \
		&& $(abspath $(BIN))/python -c 'import dkv_actors.process.node'
	@touch $@

format: $(DEV)  ## Rewrite the code in its one format, and generate the methods of Client.
	$(BIN)/python -m tools.sync_methods
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

clean:  ## Remove what was built; data of `make run` (.local) and certs/ stay.
	rm -rf $(VENV) build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(VENV)/bin/pip:
	@sh tools/venv.sh "$(PYTHON)" "$(VENV)"

$(READY): pyproject.toml | $(VENV)/bin/pip
	@$(BIN)/pip install --quiet --disable-pip-version-check --use-pep517 --editable '.[dashboard,etcd]'
	@$(BIN)/python -m compileall -q actors cli dkv
	@touch $@

$(TEST): pyproject.toml | $(VENV)/bin/pip
	@$(BIN)/pip install --quiet --disable-pip-version-check --use-pep517 --editable '.[test,dashboard,etcd]'
	@$(BIN)/python -m compileall -q actors cli dkv
	@touch $@ $(READY)

$(DEV): pyproject.toml | $(VENV)/bin/pip
	@$(BIN)/pip install --quiet --disable-pip-version-check --use-pep517 --editable '.[dev]'
	@$(BIN)/python -m compileall -q actors cli dkv
	@touch $@ $(TEST) $(DOCS) $(READY)

$(DOCS): pyproject.toml | $(VENV)/bin/pip
	@$(BIN)/pip install --quiet --disable-pip-version-check --use-pep517 --editable '.[docs]'
	@touch $@

$(RELEASE): pyproject.toml | $(VENV)/bin/pip
	@$(BIN)/pip install --quiet --disable-pip-version-check --use-pep517 --editable '.[release]'
	@touch $@

$(DRAW): pyproject.toml | $(VENV)/bin/pip
	@$(BIN)/pip install --quiet --disable-pip-version-check --use-pep517 --editable '.[bench]'
	@touch $@ $(READY)
