name: Run on Debian
description: Runs a command as root in a Debian container, and keeps the build cache between runs.
inputs:
  command:
    description: The shell command, which runs in the repository's root.
    required: true
  cache:
    description: The name of the build cache. Commands that build with different profiles need different names.
    required: true

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      with:
        micromamba-binary-path: ${{ runner.temp }}/micromamba/micromamba
        init-shell: none
        generate-run-shell: false
    - name: Create the cache directory
      shell: bash
      run: sudo install --directory --owner "$USER" /mnt/argosy
    - id: restore
      uses: actions/cache/restore@8b402f58fbc84540c8b491a91e594a4576fec3d7 # v5.0.2
      with:
        path: /mnt/argosy
        key: >-
          ${{ inputs.cache }}-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.cargo/config.toml',
          'deploy/build/*', 'tests/gate/*.sh', 'tests/*.txt') }}
    # The tests install Debian's packages and start a docker daemon of their own, which needs privileges and a volume.
    - name: Run the command
      shell: bash
      env:
        COMMAND: ${{ inputs.command }}
      run: |
        rust=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
        sudo chown -R root: . /mnt/argosy
        docker run --rm --init --privileged --volume "$PWD:/argosy" --volume /mnt/argosy:/cache --workdir /argosy \
          --volume "$RUNNER_TEMP/micromamba/micromamba:/usr/local/bin/micromamba:ro" \
          --env CARGO_TARGET_DIR=/cache --env CARGO_INCREMENTAL=0 "rust:$rust-bookworm" \
          sh -c "rustup component add clippy rustfmt && $COMMAND && cargo clean --workspace"
    # The cache keeps the dependencies, RocksDB and the tools. A new checkout compiles Argosy's own crates again anyway.
    - name: Remove the results of this run from the cache
      shell: bash
      run: |
        sudo rm -rf /mnt/argosy/{docker,test-logs,tested,tmp}
        sudo chown -R "$USER": /mnt/argosy
    # Only main saves a cache, because every branch and tag can read it, and the repository's cache space is limited.
    - if: steps.restore.outputs.cache-hit != 'true' && github.ref == 'refs/heads/main'
      uses: actions/cache/save@8b402f58fbc84540c8b491a91e594a4576fec3d7 # v5.0.2
      with:
        path: /mnt/argosy
        key: ${{ steps.restore.outputs.cache-primary-key }}
