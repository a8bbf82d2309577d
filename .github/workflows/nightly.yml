# Checks that take too long to run on every commit, or that can start failing without a commit.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  fuzz:
    runs-on: ubuntu-24.04
    # Only a seed that hangs should reach this timeout.
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Run 500 consecutive seeds, starting at a random one
        run: |
          first=$(shuf --input-range 0-4000000000 --head-count 1)
          echo "first seed: $first"
          cargo xtask fuzz "$first..$((first + 500))"

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # The standard library is scanned too, so use the latest Go release.
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          check-latest: true
          cache: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: cargo xtask advisories

  upgrade:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0
      - run: cargo xtask upgrade

  slow-steps:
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
      # The systemd step boots its own container, which may be impossible inside this one. If it does boot, it must
      # pass.
      - run: cargo xtask nightly --may-skip systemd
