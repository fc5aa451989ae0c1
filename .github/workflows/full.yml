# The slow tests that the gate leaves out, such as rolling upgrades, packages, Kubernetes and chaos.
name: full
on:
  schedule:
    - cron: "11 1 * * *"
  workflow_dispatch:
  workflow_call:
permissions:
  contents: read

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          # The upgrade tests build the earlier releases from their commits.
          fetch-depth: 0
      - uses: ./.github/actions/debian
        with:
          command: tests/run --full
          cache: full
      - name: Pack the logs
        if: failure()
        run: sudo tar --create --gzip --directory /mnt/argosy --file "$RUNNER_TEMP/test-logs.tar.gz" test-logs
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        if: failure()
        with:
          name: test-logs-full
          path: ${{ runner.temp }}/test-logs.tar.gz
