# Turns a tag into a draft release. See node/docs/releasing.md.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read

jobs:
  gate:
    uses: ./.github/workflows/gate.yml
  full:
    uses: ./.github/workflows/full.yml
  advisories:
    uses: ./.github/workflows/advisories.yml

  # This job uses no build cache, so that the released files depend only on the tagged source.
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Check that the tag is the version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install Rust
        run: |
          rust=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install --profile minimal "$rust"
          rustup default "$rust"
      - run: deploy/build/release dist
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: release-${{ matrix.runner }}
          # Both architectures build the same chart, and the checksums are written again.
          path: |
            dist/*
            !dist/SHA256SUMS
            ${{ matrix.runner != 'ubuntu-24.04' && '!dist/*.tgz' || '' }}

  # Only this job has the key, and it runs no code of a dependency.
  publish:
    needs: [gate, full, advisories, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8
        with:
          pattern: release-*
          merge-multiple: true
          path: dist
      - name: Sign
        env:
          KEY: ${{ secrets.ARGOSY_SIGNING_KEY }}
          ARGOSY_SIGNING_PASSPHRASE: ${{ secrets.ARGOSY_SIGNING_PASSPHRASE }}
        run: |
          (umask 077 && printf '%s\n' "$KEY" >"$RUNNER_TEMP/key")
          deploy/build/sign --key "$RUNNER_TEMP/key" dist
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "The changes are in CHANGELOG.md." dist/*
