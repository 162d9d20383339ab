# Runs the long simulations, the fuzzer and the mutation tests every night.
name: soak
on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
permissions:
  contents: read

jobs:
  soak:
    uses: ./.github/workflows/ci.yml
    with:
      soak: true
