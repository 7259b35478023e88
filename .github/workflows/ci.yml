# Runs the same checks as .ci/run, and `make test` on the newest supported Python.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "43 2 * * *"

permissions:
  contents: read

concurrency:
  group: ci-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # The nightly run fails if a test needs its rerun. Other runs allow it, so that an old race blocks no change.
  STRICT: ${{ github.event_name == 'schedule' && '1' || '0' }}
  # It also runs the tests that are marked `heavy`.
  FULL: ${{ github.event_name == 'schedule' && '1' || '0' }}

jobs:
  check:
    name: make ${{ matrix.targets }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        targets:
          - lint types site
          - http3 test
          - http3 test-ci load-short LOAD_PYTHON=out/compiled/venv/bin/python
    # The tests install Debian 12 packages, and create namespaces and mounts.
    container:
      image: python:3.14-bookworm
      options: --init --privileged
    env:
      # The HTTP/3 tests must fail instead of being skipped if the binding is missing.
      ACCORD_HTTP3: "1"
      # The checkout belongs to the runner's user, but the container runs as root.
      GIT_CONFIG_COUNT: "1"
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade tests take earlier versions from the history.
      - run: make ${{ matrix.targets }}

  newest-python:
    name: make test on the newest Python
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    # orjson's wheel for this version needs Debian 13's glibc.
    container:
      image: python:3.15-trixie
      options: --init --privileged
    env:
      PYTHON: python3
      GIT_CONFIG_COUNT: "1"
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade tests take earlier versions from the history.
      - run: make test
