name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.head_ref || github.sha }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    # When run as root on Debian, the steps install their own tools. Some steps create networks and mounts, which
    # requires --privileged. Others wait for orphaned processes to exit, which requires --init.
    container:
      image: rust:bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install Maven and system tools
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends maven iproute2 procps
      - name: Let root use the checkout of the runner's user
        run: git config --global --add safe.directory "$PWD"
      - run: .ci/run
