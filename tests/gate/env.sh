# shellcheck shell=bash
# The build cache and the tools of the tests. Source it from the repository's root.

# Test builds link the RocksDB that deploy/local/up has built.
ARGOSY_QUICK_BUILD=1 source deploy/build/prepare
source tests/gate/install.sh
source tests/gate/builds.sh

# pip installs no bytecode. Unless Python may store it, every process compiles its imports again.
unset PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX=$CARGO_TARGET_DIR/pycache
