# Apart from the gate, because a new advisory fails this without any change to the source.
name: advisories
on:
  push:
    branches: [main]
  pull_request:
    paths: [Cargo.lock]
  schedule:
    - cron: "17 5 * * 1"
  workflow_call:
permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Check the dependencies against the RustSec database
        run: |
          tools=$(deploy/build/tools cargo-deny)
          "$tools/cargo-deny" --locked check advisories
