# Checks that must pass before a merge. The release workflow runs them too.
name: Gate

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: gate-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # The runner has conda, which `.ci/run` also needs.
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache: false
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run

  client:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {flag: --client darwin-arm64, runner: macos-15}
          - {flag: --client windows-amd64, runner: ubuntu-24.04}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .ci/install ${{ matrix.flag }}
      - run: cargo xtask dist ${{ matrix.flag }} --profile dev
