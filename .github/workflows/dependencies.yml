# Checks the dependency versions. New advisories and releases appear without any commit, so it also runs weekly.
name: Dependencies

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: dependencies-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    container: python:3.14-bookworm
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade tests take earlier versions from the history.
      - run: make -f tools/Makefile audit

  oldest:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # ci.yml explains these settings.
    container:
      image: python:3.14-bookworm
      options: --init --privileged
    env:
      GIT_CONFIG_COUNT: "1"
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade tests take earlier versions from the history.
      - run: make -f tools/Makefile oldest
