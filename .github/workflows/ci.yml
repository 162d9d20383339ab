# Runs `make test` on every supported Python and on bare systems, runs .ci/run, and builds and starts the image.
# The release calls this workflow too, and publishes the images that it has built.
name: ci
on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  workflow_call:
permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13"]  # .ci/run has the newest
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
    timeout-minutes: 90
    container:
      image: golang:bookworm  # .ci/run needs root, Go and Debian's packages
      options: --privileged --init  # some tests create namespaces and mount file systems
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8  # v5.0.0
      - uses: actions/cache@5a3ec84eff668545956fd18022155c47e93e2684  # v4.2.3
        with:  # not rusd's own builds, which each run must make as a user would
          path: ~/.cache/rusd-tests/etcd-*
          key: etcd-${{ hashFiles('tests/fetch-etcd', 'tests/support/etcd-*/go.sum') }}
      - run: .github/prepare-container
      - run: .ci/run
      - run: make docs
      - run: PATH="$(tests/support/fetch-helm):$PATH" make chart

  image:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8  # v5.0.0
      - run: make save-image IMAGE_ARGS="--label org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - name: Write and read a key in the Compose cluster
        run: |
          docker compose up --no-build --wait
          docker compose exec -T rusd1 etcdctl put greeting hello
          docker compose exec -T rusd2 etcdctl get greeting | grep -x hello
      - run: docker compose logs
        if: failure()
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02  # v4.6.2
        if: github.workflow == 'release'  # the caller's name
        with:
          name: image-${{ matrix.os }}
          path: dist/image-*.tar
