# The long tier of tests, each stage on a host of its own.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  stage:
    strategy:
      fail-fast: false
      matrix:
        stage: [gate, fresh-debian, lab, conformance, gateway-api, certificates, vm, simulator, load, nginx, operations, networks, backups, images, apps, stacks, endurance, situations, trials, web, fuzz, build-stats, benchmarks, churn]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache: false
      # The images of the stacks have the Python of Debian 12.
      - if: matrix.stage == 'stacks'
        uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: .ci/install ${{ matrix.stage }}
      - run: sudo --preserve-env env "PATH=$PATH" cargo xtask nightly --only ${{ matrix.stage }}
