# Builds the files of a release and keeps them as artifacts of the run. It publishes nothing.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag names the version
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml

  build:
    needs: version
    strategy:
      matrix:
        include:
          - { cpu: x86_64, runner: ubuntu-24.04 }
          - { cpu: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    container: rust:1.95-bookworm # The images take their shell from this Debian release.
    timeout-minutes: 90
    env:
      CPU: ${{ matrix.cpu }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Build the binary, the image and the wheel
        run: deploy/release "$CPU"
      - name: Test the wheel
        run: WHEEL=$(echo "$PWD"/target/release-files/*.whl) tests/packaging/wheel
      - name: Compute checksums
        working-directory: target/release-files
        run: sha256sum straum-* > "SHA256SUMS-$CPU"
      - uses: actions/upload-artifact@v4
        with:
          name: straum-${{ matrix.cpu }}
          path: target/release-files
          if-no-files-found: error

  chart:
    needs: version
    runs-on: ubuntu-latest
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: helm lint --strict deploy/helm/straum
      - run: helm package deploy/helm/straum --destination target/release-files
      - uses: actions/upload-artifact@v4
        with:
          name: straum-chart
          path: target/release-files
          if-no-files-found: error
