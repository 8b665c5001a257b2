name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  schedule:
    # Weekly, for the long form of the tests, and to pick up new security advisories.
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        # The long form is divided, because a job may take at most six hours.
        arguments: >-
          ${{ fromJSON(contains(fromJSON('["push", "pull_request"]'), github.event_name) && '["", "clippy deploy soak"]' || '[
          "--full sim", "--full faults", "--full cluster restarts upgrade soak",
          "--full unit tidy fuzz check clippy api-fuzz differential python go typescript java rust security",
          "--full deploy console monitoring"]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.arguments && 360 || 90 }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The upgrade test builds an earlier commit.
          fetch-depth: 0
      - uses: actions/setup-go@v5
        with:
          go-version-file: cluster-tests/sdk/go/go.mod
          cache: false
      - uses: mamba-org/setup-micromamba@v2
      # The fault tests need root for network namespaces and loop devices. Those that throttle need version 1
      # control groups, which these machines lack, so they are listed as skipped.
      - name: Run the tests
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" CARGO_INCREMENTAL=0 scripts/test ${{ matrix.arguments }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs-${{ strategy.job-index }}
          # Test names contain colons, which artifacts do not allow, so only the logs of whole parts are kept.
          path: target/test-logs/*.log

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
