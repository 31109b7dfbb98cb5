# Runs each part of `make nightly` as a job, and keeps its JUnit report.
# Also checks the pinned dependencies for security advisories.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: nightly-${{ github.ref }}

defaults:
  run:
    shell: bash

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make audit

  debian:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        # `apt`, `conda` and `pip` list what a part needs besides the tools of .ci/run.
        include:
          - part: simulation
          - part: recipes
          - part: seeds
          - part: mutants
          - part: components
          - part: system
            apt: curl nftables sudo
          - part: browser
          - part: benchmarks
          - part: floods
          - part: chaos
          - part: guarantees
          - part: workers
          - part: bindings
            apt: >-
              pkg-config libzmq3-dev cppzmq-dev libmsgpack-dev libmsgpack-cxx-dev
              libsodium-dev ruby ruby-ffi-rzmq ruby-msgpack
          - part: etcd
          - part: etcd-clients
            conda: go-nocgo=1.27 openjdk=25 maven=3.10
          - part: etcd-applications
            apt: postgresql sudo
            conda: kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34
            pip: patroni[etcd3,psycopg2-binary]
          - part: frameworks
            apt: redis-server
          - part: django
          - part: order
          - part: macos
          - part: windows # fails, and says why, while conda-forge lacks this Python for Windows
            apt: wine wine64 binutils-mingw-w64-x86-64
    container:
      image: rust:1.100-bookworm # Debian 12, with the compiler that the Rust binding needs
      options: --privileged --init
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the upgrade test runs the previous release
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install the part's tools
        env:
          APT: ${{ matrix.apt }}
          CONDA: ${{ matrix.conda }}
          PIP: ${{ matrix.pip }}
        run: |
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -qq
          xargs -r apt-get install -y -qq --no-install-recommends <<<"$APT"
          xargs micromamba create --yes --quiet --prefix /opt/conda --channel conda-forge \
            "python=$(cat .python-version)" <<<"$CONDA"
          /opt/conda/bin/python -m venv /opt/venv
          xargs -r /opt/venv/bin/pip install --quiet <<<"$PIP"
      - run: PATH="$PATH:/opt/conda/bin:/opt/venv/bin" .ci/run "$PART-test"
        env:
          PART: ${{ matrix.part }}
      - uses: actions/upload-artifact@v7
        if: ${{ !cancelled() }}
        with:
          name: ${{ matrix.part }}
          path: build/reports/

  # These parts use the runner's own Docker engine, kind and kubectl.
  containers:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - part: systemd
          - part: compose
          - part: kubernetes
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: azure/setup-helm@v5
        with:
          version: v4.2.0
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: kind create cluster
        if: matrix.part == 'kubernetes'
      - run: .ci/run "$PART-test"
        env:
          PART: ${{ matrix.part }}
          KUBE_CLUSTER: kubeconfig
          KUBE_LOAD: kind load docker-image
      - uses: actions/upload-artifact@v7
        if: ${{ !cancelled() }}
        with:
          name: ${{ matrix.part }}
          path: build/reports/
