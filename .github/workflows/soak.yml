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
          - spec core macos fuzz kills
          - disk-faults/quarantine disk-faults/quarantine-wal-dir
          - >-
            disk-faults/apply disk-faults/archive disk-faults/archive-restore disk-faults/backup disk-faults/bootstrap
            disk-faults/compaction disk-faults/defragmentation disk-faults/lists disk-faults/restore disk-faults/scrub
            disk-faults/snapshot-install disk-faults/snapshot-send disk-faults/startup disk-faults/wal-rotation disk-faults/watch
          - all-features/all
          - all-features/plain client-faults
          - tests
          - mutations
          - load client-versions wheel
          - compat/kv compat/3.5
          - compat/auth
          - compat/jwt
          - compat/any
          - robustness suites environments
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: golang:bookworm
      options: --privileged --init  # some tests create namespaces and mount file systems
    env:  # longer than a release's runs (docs/testing.md)
      CALLS: 1000000
      CHAOS_MB: 50  # within a runner's disk
      CHAOS_MINUTES: 60
      COMPAT_RUNS: 100
      FAULT_POINTS: 1000000  # all
      KILLS: 300
      MINUTES: 10
      SOAK_RUNS: 100
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8  # v5.0.0
      - run: .github/prepare-container && .ci/run install
      - run: apt-get install -y -qq default-jre-headless && npm install --global azurite
      - run: tests/fetch-etcd 3.5 && tests/fetch-etcd 3.7
      - run: make soak ONLY="${{ matrix.jobs }}"
