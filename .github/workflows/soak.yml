# Runs the jobs of `make soak` every night, in groups that fit a runner's six hours. The jobs that need an idle machine,
# a container engine, Kubernetes or other projects' servers are run by hand before a release (docs/release.md).
name: soak
on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
permissions:
  contents: read

jobs:
  soak:
    strategy:
      fail-fast: false
      matrix:
        jobs:
          - sim
          - spec core fuzz kills
          - disk-faults environments
          - all-features client-faults
          - tests
          - mutations load client-versions wheel
          - compat
          - robustness suites
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: golang:bookworm
      options: --privileged --init  # some tests create namespaces and mount file systems
    env:  # shorter than a release's runs, and within a runner's disk
      CHAOS_MB: 50
      FAULTS_ARGS: --minutes=5
      SOAK_RUNS: 10
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8  # v5.0.0
      - run: .github/prepare-container && .ci/run install
      - run: apt-get install -y -qq default-jre-headless && npm install --global azurite
      - run: tests/fetch-etcd 3.5 && tests/fetch-etcd 3.7
      - run: make soak ONLY="${{ matrix.jobs }}"
