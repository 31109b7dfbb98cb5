# Every target sets up what it needs. Run `make` to list the targets.
# Set PYTHON=... to choose the interpreter. By default, tools/venv.sh finds or fetches one.
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory
SHELL := /bin/sh
PYTHON ?=
PYTHON_VERSION := $(shell cat .python-version)
VENV := .venv
BIN := $(VENV)/bin
# pytest recompiles every package in which it discovers a plugin, which would include all of dkv.
PYTEST = $(BIN)/python -m pytest --disable-plugin-autoload -p anyio -p random_order -p timeout -p xdist
PARALLEL := -n auto --maxprocesses 8 --dist worksteal

# Without bytecode caches, every process that a test starts would compile the source again.
unexport PYTHONDONTWRITEBYTECODE

# The programs that .ci/run installs for the tests. Debian 12's own etcd is too old.
TOOLS := $(CURDIR)/build/tools
export PATH := $(TOOLS)/etcd/bin:$(PATH):$(TOOLS)/biome/bin:$(TOOLS)/helm/bin:$(TOOLS)/weed/bin:$(TOOLS)/compose/bin

# A target that depends on $(INSTALLED)-NAME gets dkv and the packages of requirements/NAME.txt.
INSTALLED := $(VENV)/.installed
# An environment that was made for another Python lacks this file, and is replaced.
ENVIRONMENT := $(VENV)/.python-$(PYTHON_VERSION)
GROUPS := test docs dev plots release build audit frameworks django queues

.PHONY: help run test ci nightly nightly-parts sim mutants chaos check certs format clean
.PHONY: compose-up compose-restore compose-rotate compose-down
.PHONY: bindings docs docs-serve screenshots
.PHONY: bench bench-check bench-scale bench-tail bench-backup bench-links bench-api-server
.PHONY: bench-breadth bench-queues bench-plots wheel
.PHONY: check-docs check-javascript check-types check-workflows check-generated image packages pins audit
.PHONY: regenerate regenerate-manifest

FROM ?= 1
SEEDS ?= 300

help:  ## List the targets.
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "%-16s %s\n", $$1, $$2 }'

run: $(INSTALLED)-runtime  ## Start a secured three-node cluster on this machine (Ctrl-C stops it).
	@$(BIN)/dkv local

test: $(INSTALLED)-test  ## Unit tests, simulated clusters, and a smoke test with real nodes (two minutes).
	$(PYTEST) $(PARALLEL)

# Tests with real processes get two workers on any machine. A file stays on one worker, because its
# tests share clusters.
ci: check  ## All that must pass before a merge; .ci/run first installs its tools (30 minutes).
	$(MAKE) test
	$(PYTEST) --suite ci -m 'not alone' $(PARALLEL) --ignore tests/system
	$(PYTEST) --suite ci -m 'not alone' -n 2 --dist loadfile tests/system
	$(PYTEST) --suite ci -m alone
	$(MAKE) check-generated

# `make PART-test` runs the nightly tests under PART_PATHS. The part with the longest matching path
# owns a test, so each test is in exactly one part.
PARALLEL_PARTS := simulation recipes seeds mutants components
SERIAL_PARTS := system browser benchmarks floods chaos guarantees workers bindings etcd \
	etcd-clients etcd-applications frameworks systemd compose kubernetes
PARTS := $(PARALLEL_PARTS) $(SERIAL_PARTS) django order macos windows
.PHONY: $(PARTS:%=%-test)

simulation_PATHS := tests/simulation
recipes_PATHS := tests/simulation/recipes
seeds_PATHS := tests/simulation/random
mutants_PATHS := tests/simulation/mutants
components_PATHS := tests
system_PATHS := tests/system
browser_PATHS := $(addprefix tests/system/,dashboard documentation)
benchmarks_PATHS := tests/system/benchmarks
floods_PATHS := $(addprefix tests/system/,isolation attacks network)
chaos_PATHS := tests/system/chaos
guarantees_PATHS := tests/system/guarantees
workers_PATHS := tests/system/guarantees/test_process_worker.py
bindings_PATHS := $(addprefix tests/system/,bindings conformance)
etcd_PATHS := tests/system/etcd
etcd-clients_PATHS := tests/system/etcd/clients
etcd-applications_PATHS := tests/system/etcd/applications
frameworks_PATHS := tests/system/frameworks
django_PATHS := tests/system/frameworks/django_tasks
systemd_PATHS := tests/system/systemd
compose_PATHS := tests/system/compose
kubernetes_PATHS := tests/system/kubernetes

ALL_PATHS := $(foreach part,$(PARALLEL_PARTS) $(SERIAL_PARTS) django,$($(part)_PATHS))
NESTED_PATHS = $(filter $(addsuffix /%,$($*_PATHS)),$(ALL_PATHS))
PART_OPTIONS = -k "$(TESTS)" --junitxml build/reports/$@.xml
RUN_PART = $(PYTEST) --suite nightly --timeout 1200 $(PART_OPTIONS) $($*_PATHS) $(NESTED_PATHS:%=--ignore %)

nightly:  ## All other tests, one part after another. `make PART-test` runs one part: TESTS=word.
	@$(MAKE) --jobs 1 --keep-going $(PARTS:%=%-test)

nightly-parts:  ## List the targets of those parts.
	@printf '%s-test\n' $(PARTS)

$(PARALLEL_PARTS:%=%-test): %-test: $(INSTALLED)-dev
	$(RUN_PART) $(PARALLEL)

$(SERIAL_PARTS:%=%-test): %-test: $(INSTALLED)-dev
	$(RUN_PART) -vv

frameworks-test: $(INSTALLED)-frameworks

django-test: %-test: $(INSTALLED)-test $(INSTALLED)-django $(TOOLS)/postgres/bin/postgres
	POSTGRES_BIN=$(TOOLS)/postgres/bin $(RUN_PART) -vv

$(TOOLS)/postgres/bin/postgres:
	@command -v micromamba >/dev/null || { echo "This needs micromamba on the PATH."; exit 2; }
	micromamba create --yes --quiet --prefix $(TOOLS)/postgres --override-channels \
		--channel conda-forge postgresql=18

# With -v, pytest prints the seed of the order.
order-test: $(INSTALLED)-test
	$(PYTEST) $(PARALLEL) $(PART_OPTIONS) -v --random-order-bucket global

macos-test: $(INSTALLED)-test
	$(BIN)/python -m tests.support.macos $(PARALLEL) $(PART_OPTIONS)

WINDOWS := build/windows-$(PYTHON_VERSION)

windows-test: $(INSTALLED)-test $(WINDOWS)/python
	$(BIN)/python -u -m tests.support.processes.wine $(WINDOWS)/python $(PART_OPTIONS)

$(WINDOWS)/python: tools/windows_python.sh pyproject.toml requirements/runtime.txt \
		requirements/test.txt | $(INSTALLED)-release
	@sh tools/windows_python.sh $(WINDOWS) $(PYTHON_VERSION) $(BIN)/uv

mutants: $(INSTALLED)-dev  ## Search for a seed that detects each mutant: NAMES=… (long).
	@nice $(BIN)/python -m tests.simulation.mutants $(NAMES)

sim: $(INSTALLED)-dev  ## Simulate SEEDS clusters, starting at seed FROM, on all cores.
	@nice $(BIN)/python -m tests.simulation.random --seeds $(SEEDS) --from $(FROM)

RUNS ?= 6
SECONDS ?= 30
chaos: $(INSTALLED)-dev  ## Inject faults into real processes: RUNS=6 SECONDS=30 SEED=… KIND=… (needs root).
	@$(BIN)/python -m tests.system.chaos --runs $(RUNS) --seconds $(SECONDS) \
		$(if $(SEED),--seed $(SEED)) $(if $(KIND),--kind $(KIND))

bench: $(INSTALLED)-test  ## Benchmark dkv against etcd (20 minutes); the tables sync-1ms and sync-5ms need root: ROUNDS=… BENCH="--tables …".
	@$(BIN)/python -m benchmarks.compare $(if $(ROUNDS),--rounds $(ROUNDS)) $(BENCH)

bench-check: $(INSTALLED)-test  ## Compare CPU per operation with the commit BASE=…; fail if it is 10 % higher.
	@test -n "$(BASE)" || { echo "Set BASE to the commit to compare with, for example: make bench-check BASE=main"; exit 2; }
	@$(BIN)/python -m benchmarks.check $(if $(ROUNDS),--rounds $(ROUNDS)) $(BENCH) "$(BASE)"

bench-scale: $(INSTALLED)-test  ## Measure memory, and scaling with keys, value size, nodes, connections and watchers (BENCH="--max-keys …").
	@$(BIN)/python -m benchmarks.scale $(BENCH)

bench-tail: $(INSTALLED)-runtime  ## Measure tail latency under steady load, and with mixed value sizes.
	@$(BIN)/python -m benchmarks.tail $(BENCH)

bench-backup: $(INSTALLED)-test  ## Measure continuous backup: lost writes, throughput and restore time (BENCH="--parts …").
	@$(BIN)/python -m benchmarks.backup $(if $(ROUNDS),--rounds $(ROUNDS)) $(BENCH)

bench-links: $(INSTALLED)-test  ## Run dkv and etcd on slow and distant links; needs root (12 minutes): BENCH="--rates 10 …".
	@$(BIN)/python -m benchmarks.links $(if $(ROUNDS),--rounds $(ROUNDS)) $(BENCH)

bench-api-server: $(INSTALLED)-test  ## Run a Kubernetes API server from KUBE_BIN=… on dkv and on etcd (BENCH="--pods …").
	@$(BIN)/python -m benchmarks.api_server $(BENCH)

bench-breadth: $(INSTALLED)-test $(INSTALLED)-django  ## Time each feature through each interface, beside etcd (5 minutes): BENCH="--rows …".
	@$(BIN)/python -m benchmarks.breadth $(if $(ROUNDS),--rounds $(ROUNDS)) $(BENCH)

bench-queues: $(INSTALLED)-test $(INSTALLED)-queues $(INSTALLED)-django  ## Compare the work queue with other Python queues; needs PostgreSQL and Redis (8 minutes): BENCH="--rows …".
	@$(BIN)/python -m benchmarks.queues $(if $(ROUNDS),--rounds $(ROUNDS)) $(BENCH)

bench-plots: $(INSTALLED)-plots  ## Plot build/bench*.json into docs/plots/.
	@$(BIN)/python -m benchmarks.plots $(FILES)

COMPOSE = $(shell docker compose version >/dev/null 2>&1 && echo docker compose || echo docker-compose)

compose-up:  ## Start a three-node cluster in Docker and wait until it is healthy (settings: compose/.env).
	@base=$$(sh compose/base.sh "$(BASE_IMAGE)") \
		&& DKV_BASE_IMAGE=$$base sh compose/up.sh $(COMPOSE)

compose-restore:  ## Restore that cluster from DKV_BACKUP_URL or SNAPSHOT=FILE: TO_TIME=… TO_REVISION=… TIMELINE=… IDENTITY=… REPLACE=1.
	@base=$$(sh compose/base.sh "$(BASE_IMAGE)") \
		&& DKV_BASE_IMAGE=$$base sh compose/restore.sh $(COMPOSE)

compose-rotate:  ## Rotate that cluster's CA and all keys: STEP=start, clients, nodes, then finish. SKIP=… FORCE=1.
	@sh compose/rotate.sh $(COMPOSE)

compose-down:  ## Remove the containers of compose-up; VOLUMES=1 also deletes data and certificates, but no backups.
	@sh compose/down.sh $(COMPOSE)

# Build from scratch: Sphinx only warns about pages that it rereads, and keeps deleted pages.
SITE = rm -rf build/site && $(BIN)/sphinx-build --quiet --fail-on-warning --conf-dir docs/site . build/site

docs: $(INSTALLED)-docs  ## Build the documentation site, with search, into build/site/.
	@$(SITE)
	@echo "Built build/site/. Search needs a web server: run \`make docs-serve\` to read the site."

DOCS_PORT ?= 8000

docs-serve: $(INSTALLED)-docs  ## Build the documentation site and serve it on this machine: DOCS_PORT=8000.
	@$(SITE)
	@$(BIN)/python -m http.server --bind 127.0.0.1 --directory build/site $(DOCS_PORT)

screenshots: $(INSTALLED)-dev  ## Retake the dashboard screenshots in docs/pictures (6 minutes; needs Chromium).
	@$(BIN)/python -m tests.support.dashboard.screenshots

# The code that never runs on Windows: a node's I/O, and the supervision of other programs.
POSIX_ONLY := $(addprefix dkv_actors/runtime/,etcd_port/ monitoring/ net/ process/ storage/) \
	bindings/conformance/driver \
	$(addprefix dkv_services/,local/ restore/) \
	dkv/_guard/ \
	$(addprefix dkv/_host/,child_start group_signals parent_death)

check: $(INSTALLED)-dev check-javascript check-workflows  ## Check formatting, lint, types, import rules, links, the site and the chart.
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports --no-cache
	@if command -v helm >/dev/null; then helm lint --strict --quiet kubernetes/dkv; \
		else echo "Skipping the chart lint because Helm is not installed."; fi
	@$(MAKE) --jobs 2 check-types check-docs

check-types: $(INSTALLED)-dev
	$(BIN)/mypy --platform linux
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin
	$(BIN)/mypy --platform win32 --cache-dir .mypy_cache/win32 --follow-imports silent \
		$(POSIX_ONLY:%=--exclude %)
	$(BIN)/mypy examples/fastapi_service

check-javascript:
	@if command -v biome >/dev/null; then biome check --error-on-warnings; \
		else echo "Skipping the JavaScript checks because Biome is not installed."; fi

check-docs: $(INSTALLED)-dev
	$(PYTEST) tests/unit/project/test_markdown.py
	$(SITE)

check-workflows: $(INSTALLED)-dev
	$(BIN)/zizmor --offline --quiet --strict-collection .github
	@if command -v actionlint >/dev/null; then actionlint .github/workflows/*.yml; \
		else echo "Skipping the workflow lint because actionlint is not installed."; fi

bindings: $(INSTALLED)-runtime  ## Build and test the clients in other languages: NAMES="cpp ruby rust".
	@nice sh bindings/run.sh $(NAMES)

certs: $(INSTALLED)-runtime  ## Create a CA and certificates for n1, n2, n3 and an admin in certs/.
	@$(BIN)/dkvctl certs cluster n1 n2 n3

wheel: $(INSTALLED)-runtime  ## Build dist/*.whl: dkv and its dependencies, including those of the etcd port and backups.
	@rm -rf dist
	@$(BIN)/pip wheel --quiet --disable-pip-version-check --use-pep517 --wheel-dir dist '.[etcd,backup]'
	@ls dist

VERSION = $(shell sed -n 's/^version = "\(.*\)"$$/\1/p' pyproject.toml)
REPOSITORY := dkv
PACKAGES_DIR := build/packages

image:  ## Build the container image for this machine's architecture, tagged with the version: REPOSITORY=dkv.
	@base=$$(sh compose/base.sh "$(BASE_IMAGE)") \
		&& docker build --file compose/Dockerfile --build-arg "BASE_IMAGE=$$base" $(IMAGE_OPTIONS) \
			--label org.opencontainers.image.version=$(VERSION) --tag $(REPOSITORY):$(VERSION) .
	@docker run --rm $(REPOSITORY):$(VERSION) --version | grep -F $(VERSION)

packages: $(INSTALLED)-release image  ## Build all that a release publishes: that image, and in build/packages/ the wheel, source archive and chart (needs Helm).
	@rm -rf "$(PACKAGES_DIR)" build/chart
	@$(BIN)/python -m build --quiet --dependency-constraints-txt requirements/build.txt --outdir "$(PACKAGES_DIR)"
	@$(BIN)/twine check --strict "$(PACKAGES_DIR)"/*
	@cp -R kubernetes/dkv build/chart
	@sed 's|^  repository: dkv$$|  repository: $(REPOSITORY)|' kubernetes/dkv/values.yaml >build/chart/values.yaml
	@helm package build/chart --destination "$(PACKAGES_DIR)"
	@cd "$(PACKAGES_DIR)" && sha256sum dkv-* | tee SHA256SUMS

RESOLVE := $(BIN)/uv pip compile --quiet --upgrade --universal --python-version $(PYTHON_VERSION) \
	--no-annotate --custom-compile-command 'make pins'

pins: $(INSTALLED)-release  ## Pin all dependencies in requirements/ to their newest compatible versions.
	@mkdir -p build
	$(RESOLVE) pyproject.toml --all-extras $(GROUPS:%=--group %) -o build/pins.txt
	$(RESOLVE) pyproject.toml --all-extras -c build/pins.txt -o requirements/runtime.txt
	for group in $(GROUPS); do \
		$(RESOLVE) --group $$group -c build/pins.txt -o requirements/$$group.txt || exit; done

# SECURITY.md explains why each of these does not affect dkv.
IGNORED_ADVISORIES := CVE-2024-35515

# With --strict, a package that cannot be looked up is an error.
audit: $(INSTALLED)-audit  ## Check the pinned dependencies in requirements/ for security advisories (needs PyPI).
	@status=0; for file in requirements/*.txt; do echo "$$file"; \
		$(BIN)/pip-audit --strict --no-deps --disable-pip --progress-spinner off \
			$(IGNORED_ADVISORIES:%=--ignore-vuln %) --requirement "$$file" || status=1; \
	done; exit $$status

format: $(INSTALLED)-dev  ## Format the code.
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .
	@if command -v biome >/dev/null; then biome check --write; \
		else echo "Skipping the JavaScript because Biome is not installed."; fi

# The source code comes first, because the later steps import it.
regenerate: $(INSTALLED)-dev  ## Update all generated code, tables, manifests and golden files (a minute).
	$(BIN)/python -m tools.page_options
	files=$$($(BIN)/python -m tools.sync_methods) && $(BIN)/ruff format --quiet $$files
	$(BIN)/python -m tools.generate_proto
	$(BIN)/python -m tools.docs_tables
	cp compose/alerts.yml kubernetes/dkv/alerts.yml
	@if command -v helm >/dev/null; then $(MAKE) regenerate-manifest; \
		else echo "Skipping kubernetes/dkv.yaml because Helm is not installed."; fi
	$(BIN)/python -m tests.system.conformance.vectors
	$(BIN)/python -m tests.storage.golden
	$(BIN)/python -m tests.golden

regenerate-manifest:
	@plain=$$(helm template dkv kubernetes/dkv --no-hooks) && printf '%s\n' \
		'# A three-node dkv cluster; see docs/kubernetes.md. Generated by `make regenerate`: do not edit.' \
		"$$plain" >kubernetes/dkv.yaml

CHECKSUMS = find dkv services docs kubernetes tests -name __pycache__ -prune -o -type f -exec cksum {} + | sort

check-generated:
	@mkdir -p build && $(CHECKSUMS) >build/checksums.txt
	@$(MAKE) regenerate
	@$(CHECKSUMS) | diff build/checksums.txt - || \
		{ echo '`make regenerate` has changed these files. Review and commit them.'; exit 1; }

clean:  ## Remove build artifacts. Keeps certs/ and the data of `make run` (.dkv).
	rm -rf $(VENV) build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# It is also replaced if its interpreter has been deleted.
.PHONY: missing-python
$(ENVIRONMENT): $(if $(realpath $(BIN)/python),,missing-python)
	@sh tools/venv.sh "$(PYTHON)" "$(VENV)"
	@touch $@

PIP_INSTALL := $(BIN)/pip install --quiet --disable-pip-version-check --use-pep517

# Without a wheel for the platform, pyrage would need Rust to build, and ngh2 a C compiler.
$(INSTALLED)-runtime: requirements/runtime.txt pyproject.toml $(ENVIRONMENT)
	@grep -Ev '^(ngh2|pyrage)==' $< >$(VENV)/required.txt
	@$(PIP_INSTALL) --requirement $(VENV)/required.txt --editable .
	@$(PIP_INSTALL) --constraint $< --only-binary pyrage pyrage || \
		echo "warning: backups cannot be encrypted until you run \`$(BIN)/pip install pyrage\`" >&2
	@$(PIP_INSTALL) --constraint $< --only-binary ngh2 ngh2 || \
		echo "warning: the etcd port is disabled until you run \`$(BIN)/pip install -c $< ngh2\`," \
			"which needs a C compiler" >&2
	@$(BIN)/python -m compileall -q -j 0 dkv actors services cli
	@touch $@

$(GROUPS:%=$(INSTALLED)-%): $(INSTALLED)-%: requirements/%.txt $(ENVIRONMENT) | $(INSTALLED)-runtime
	@$(PIP_INSTALL) --requirement $<
	@touch $@
