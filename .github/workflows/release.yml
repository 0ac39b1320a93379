# Makes a release of a tag: docs/contributing/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # Fails unless the tag is the version in Cargo.toml, and CHANGELOG.md has that version.
  notes:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: >-
          cargo xtask release-notes --tag "$GITHUB_REF_NAME" --repository-url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
          --out target/notes.md
      - uses: actions/upload-artifact@v6
        with:
          name: notes
          path: target/notes.md
          if-no-files-found: error

  gate:
    needs: notes
    uses: ./.github/workflows/gate.yml

  deny:
    needs: notes
    uses: ./.github/workflows/deny.yml

  packages:
    needs: notes
    strategy:
      matrix:
        # The packages for Linux need the glibc that they were built with. That of Debian 12 is older than the runners'.
        include:
          - {flag: --arch amd64, runner: ubuntu-24.04, container: "rust:bookworm"}
          - {flag: --arch arm64, runner: ubuntu-24.04-arm, container: "rust:bookworm"}
          - {flag: --client darwin-amd64, runner: macos-15}
          - {flag: --client darwin-arm64, runner: macos-15}
          - {flag: --client windows-amd64, runner: ubuntu-24.04}
    runs-on: ${{ matrix.runner }}
    container: ${{ matrix.container }}
    timeout-minutes: 120
    env:
      # In a container, the checkout belongs to another user, and git would not tell the commit.
      GIT_CONFIG_COUNT: "1"
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .ci/install ${{ matrix.flag }}
      - run: cargo xtask dist ${{ matrix.flag }}
      - uses: actions/upload-artifact@v6
        with:
          name: packages-${{ strategy.job-index }}
          path: target/packages/orlop*
          if-no-files-found: error

  files:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          pattern: packages-*
          merge-multiple: true
          path: target/packages
      - run: cargo xtask release-files --repository-url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - uses: actions/upload-artifact@v6
        with:
          name: files
          path: target/packages
          if-no-files-found: error

  # The only job that may write. It runs no code of the repository or of its dependencies.
  publish:
    needs: [gate, deny, files]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: "{notes,files}"
      - run: >-
          gh release create "$GITHUB_REF_NAME" files/* --verify-tag --title "Orlop $GITHUB_REF_NAME"
          --notes-file notes/notes.md
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
