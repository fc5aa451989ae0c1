# shellcheck shell=bash disable=SC2034 # The scripts that source this use the arrays.
# Cargo's arguments for test builds.

# Every call selects the same packages and features: any other selection compiles dependencies again.
workspace=(--workspace --features "node/failpoints,simulation/enabled")

# Unoptimised nodes carry too little load to meet races. --examples gives dependencies the same features as --tests.
optimised=(--examples --config profile.dev.opt-level=1 --config profile.dev.debug=false)

# build_for_tests NAME ARGUMENT...: tests run copies of the binaries in tested/NAME, which a later build cannot replace.
build_for_tests() {
    cargo build "${workspace[@]}" --locked --quiet --bins "${@:2}" &&
        install -D -t "$CARGO_TARGET_DIR/tested/$1" "$CARGO_TARGET_DIR"/debug/{argosy,clusterctl,faults,load,collect,simulate}
}
