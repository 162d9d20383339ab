# Runs `make test` on every supported Python and on bare systems, and .ci/run, for each push and pull request.
# The nightly soak and the release call this workflow too.
name: ci
on:
  push:
    branches: ["**"]
  pull_request:
  workflow_dispatch:
  workflow_call:
    inputs:
      soak:
        description: Also run `make soak`
        type: boolean
        default: false
permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
    container:
      image: python:${{ matrix.python }}
      options: --init
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8  # v5.0.0
      - run: make test

  debian:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        suite: [bookworm, trixie]
    container:
      image: debian:trixie
      options: --privileged --init  # for the namespaces of the chroot
    steps:
      - run: apt-get update -qq && apt-get install -y -qq ca-certificates debootstrap git iproute2 make python3
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8  # v5.0.0
      - run: git config --global --add safe.directory '*'
      - run: make debian ONLY=${{ matrix.suite }}

  all:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.soak && 360 || 60 }}
    container:
      image: golang:bookworm  # .ci/run needs root, Go and Debian's packages
      options: --privileged --init  # some tests create namespaces and mount file systems
    steps:
      - run: apt-get update -qq && apt-get install -y -qq python3-dev python3-venv
      - name: Install micromamba
        run: |
          curl --fail --location --output /usr/local/bin/micromamba \
            https://github.com/mamba-org/micromamba-releases/releases/download/2.3.2-0/micromamba-linux-64
          chmod +x /usr/local/bin/micromamba
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8  # v5.0.0
      - run: git config --global --add safe.directory '*'
      - run: .ci/run
      - run: make docs
      - run: apt-get install -y -qq default-jre-headless  # for TLC
        if: inputs.soak
      - run: npm install --global azurite && make soak MINUTES=5 CHAOS_MINUTES=20 CHAOS_MB=50 SOAK_RUNS=10 CALLS=200000 FAULTS_ARGS=--minutes=2  # a job gets six hours
        if: inputs.soak
