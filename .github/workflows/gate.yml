name: gate
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
permissions:
  contents: read

jobs:
  gate:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: ./.github/actions/debian
        with:
          command: .ci/run
          cache: gate
      - name: Pack the logs
        if: failure()
        run: sudo tar --create --gzip --directory /mnt/argosy --file "$RUNNER_TEMP/test-logs.tar.gz" test-logs
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        if: failure()
        with:
          name: test-logs-${{ matrix.runner }}
          path: ${{ runner.temp }}/test-logs.tar.gz
