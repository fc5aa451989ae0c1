# shellcheck shell=bash disable=SC2034 # The scripts that source this use the array.
# Cargo's arguments for test builds.

# shellcheck source=deploy/build/workspace.sh
source "$(dirname "${BASH_SOURCE[0]}")/../../deploy/build/workspace.sh"

# Unoptimised nodes carry too little load to meet races. --examples gives dependencies the same features as --tests.
# The assertions of openraft check how we use it.
optimised=(--examples --config profile.dev.opt-level=1
    --config=profile.dev{,.package.openraft,.package.validit}.debug-assertions=true)

# build_for_tests NAME ARGUMENT...: tests run copies of the binaries in tested/NAME, which a later build cannot replace.
build_for_tests() {
    cargo build "${workspace[@]}" --locked --bins "${@:2}" &&
        install -D -t "$CARGO_TARGET_DIR/tested/$1" "$CARGO_TARGET_DIR"/debug/{argosy,clusterctl,faults,load,collect,simulate}
}
