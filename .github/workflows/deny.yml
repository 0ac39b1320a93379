# Advisories, licenses and sources of the dependencies. Also daily, because advisories appear without a commit.
name: Dependencies

on:
  push:
    branches: [main]
    paths: ["**/Cargo.toml", Cargo.lock, deny.toml]
  pull_request:
    paths: ["**/Cargo.toml", Cargo.lock, deny.toml]
  schedule:
    - cron: "43 4 * * *"
  workflow_call:

permissions:
  contents: read

jobs:
  deny:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .ci/install cargo-deny
      - run: cargo deny --workspace --all-features --locked check
