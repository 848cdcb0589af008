name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # Pinned to the workspace's `rust-version`, because a newer clippy adds warnings.
      - name: Install Rust
        run: |
          rustup toolchain install 1.95 --profile minimal --component clippy,rustfmt
          rustup default 1.95
      - name: Install kcat and PostgreSQL
        run: sudo apt-get update && sudo apt-get install --yes kcat postgresql
      - run: .ci/run
