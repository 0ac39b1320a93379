# Builds the documentation, and publishes that of the branch main on GitHub Pages.
name: Documentation

on:
  push:
    branches: [main]
  pull_request:
    paths: ["**.md", docs/**, xtask/src/docs.rs, xtask/src/docs/**]

permissions:
  contents: read

concurrency:
  group: docs-${{ github.ref }}

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .ci/install mdbook
      - run: cargo xtask docs
      - uses: actions/upload-pages-artifact@v4
        with:
          path: target/docs/site

  publish:
    if: github.event_name == 'push'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.pages.outputs.page_url }}
    steps:
      - id: pages
        uses: actions/deploy-pages@v4
