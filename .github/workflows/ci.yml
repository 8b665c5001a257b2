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
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        # Pushes and pull requests run the gate. The long form is divided, because a job may take at most six hours.
        # Together, the shards have every test.
        command: >-
          ${{ fromJSON(contains(fromJSON('["push", "pull_request"]'), github.event_name)
          && '[".ci/run"]' || '[
          "scripts/test --full --no-skips --shard 1/8", "scripts/test --full --no-skips --shard 2/8",
          "scripts/test --full --no-skips --shard 3/8", "scripts/test --full --no-skips --shard 4/8",
          "scripts/test --full --no-skips --shard 5/8", "scripts/test --full --no-skips --shard 6/8",
          "scripts/test --full --no-skips --shard 7/8", "scripts/test --full --no-skips --shard 8/8"]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ contains(matrix.command, '--full') && 360 || 90 }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
          # The test of upgrades builds an earlier commit.
          fetch-depth: 0
      - uses: ./.github/actions/test-tools
      # The fault tests need root for network namespaces, loop devices and control groups.
      - name: Run the tests
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" ${{ matrix.command }}
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: test-logs-${{ strategy.job-index }}
          path: target/test-logs/*.log

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - run: scripts/check advisories
