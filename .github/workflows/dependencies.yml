# Upgrades the Python lock files once a week, and opens a pull request.
name: dependencies
on:
  schedule:
    - cron: "23 5 * * 1"
  workflow_dispatch:
permissions:
  contents: read

jobs:
  upgrade:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      actions: write
      contents: write
      pull-requests: write
    env:
      BRANCH: dependencies-${{ github.run_number }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8  # v5.0.0
      - run: make lock LOCK_ARGS=--upgrade
      - name: Open a pull request
        run: |
          git diff --quiet && exit 0
          git switch --create "$BRANCH"
          git -c user.name=github-actions -c user.email= commit --all --message 'build: upgrade the locked dependencies'
          git push origin "$BRANCH"
          gh pr create --head "$BRANCH" --fill
          # A push with the workflow's own token starts no workflow.
          gh workflow run ci.yml --ref "$BRANCH"
