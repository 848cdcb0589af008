# Runs each job of `.ci/nightly` on a runner of its own. This workflow has not been run on GitHub.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      jobs: ${{ steps.list.outputs.jobs }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: List the jobs
        id: list
        shell: bash # With pipefail.
        run: |
          jobs=$(.ci/nightly --list | awk '/^ / { print $1 }' | jq --compact-output --null-input --raw-input '[inputs]')
          echo "jobs=$jobs" >> "$GITHUB_OUTPUT"

  run:
    name: ${{ matrix.job }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        job: ${{ fromJSON(needs.list.outputs.jobs) }}
    runs-on: ubuntu-latest
    # The jobs install Debian 12's packages as root. Faults need loop devices and network namespaces.
    container:
      image: rust:1.95-bookworm
      options: --init --privileged --volume /dev:/dev
    timeout-minutes: 100
    env:
      JOB: ${{ matrix.job }}
      STAGE_SECONDS: 5400 # Each job first builds everything that it needs.
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0 # The tests of upgrades build the last release from its commit.
      - uses: mamba-org/setup-micromamba@v2 # For Kubernetes, Helm and Compose.
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # Debian 12's Go and Node.js are too old for some clients.
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/go.mod
          cache: false
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - name: Prepare the container
        run: |
          apt-get update && apt-get install --yes iproute2 python3-venv
          rustup component add clippy
          git config --global --add safe.directory '*' # The checkout belongs to another user.
      - run: .ci/nightly "$JOB"
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ strategy.job-index }}
          path: |
            target/nightly/*.log
            target/clients/*.log
