name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    # Weekly, to pick up new security advisories.
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version-file: cluster-tests/sdk/go/go.mod
          cache: false
      - uses: mamba-org/setup-micromamba@v2
      # The fault tests need root for network namespaces and loop devices.
      - name: Run all tests
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs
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
