# Runs .ci/run for each push and pull request.
name: ci
on:
  push:
    branches: ["**"]
  pull_request:
permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: golang:bookworm  # .ci/run needs root, Go and Debian's packages
      options: --privileged --init  # some tests create namespaces and mount file systems
    steps:
      - run: apt-get update -qq && apt-get install -y -qq python3-dev python3-venv iproute2
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # the upgrade tests install earlier releases from the history
      - run: git config --global --add safe.directory '*'
      - run: .ci/run
