# See docs/internals/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: cargo xtask release "${GITHUB_REF_NAME#v}"
      - name: Check that the tagged commit already has this version and its release date
        run: git diff --exit-code
      - uses: actions/upload-artifact@v6
        with:
          name: release-files
          path: target/release-files

  # A separate job, so that no build tool runs with write permission.
  attach:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: release-files
      - run: gh release create "$GITHUB_REF_NAME" ./* --verify-tag --notes "[What has changed]($CHANGELOG)"
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
          CHANGELOG: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}/CHANGELOG.md
