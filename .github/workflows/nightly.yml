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
        stage: [conformance, gateway-api, certificates, vm, node-add, simulator, load, operations, networks, backups, images, apps, endurance, situations, trials, web, fuzz, build-stats, benchmarks, churn]
        include:
          # The virtual machine is made of the packages of its host, which must be Debian.
          - {stage: vm, container: "rust:bookworm"}
    runs-on: ubuntu-24.04
    container:
      image: ${{ matrix.container }}
      options: --privileged
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - if: matrix.stage == 'conformance' || matrix.stage == 'gateway-api' || matrix.stage == 'certificates' || matrix.stage == 'load' || matrix.stage == 'networks' || matrix.stage == 'images' || matrix.stage == 'apps' || matrix.stage == 'endurance' || matrix.stage == 'web'
        uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache: false
      - run: .ci/install ${{ matrix.stage }}
      - run: sudo --preserve-env env "PATH=$PATH" cargo xtask nightly --only ${{ matrix.stage }}
