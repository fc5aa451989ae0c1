# shellcheck shell=bash disable=SC2034 # The scripts that source this use the array.
# Cargo's arguments for test builds, and the functions that stages call.

# shellcheck source=deploy/build/workspace.sh
source "$(dirname "${BASH_SOURCE[0]}")/../../deploy/build/workspace.sh"

# The assertions of openraft check how we use it.
assertions=(--config=profile.dev{,.package.openraft,.package.validit}.debug-assertions=true)

# Unoptimised nodes carry too little load to meet races. --examples gives dependencies the same features as --tests.
optimised=(--examples --config profile.dev.opt-level=1 "${assertions[@]}")

# build_for_tests NAME ARGUMENT...: tests run copies of the binaries in tested/NAME, which a later build cannot replace.
build_for_tests() {
    cargo build "${workspace[@]}" --locked --bins "${@:2}" &&
        install -D -t "$CARGO_TARGET_DIR/tested/$1" "$CARGO_TARGET_DIR"/debug/{argosy,clusterctl,faults,load,collect,simulate}
}

# The machine's certificates are for other servers than those under test.
forget_certificates() {
    unset SSL_CERT_FILE SSL_CERT_DIR CURL_CA_BUNDLE REQUESTS_CA_BUNDLE AWS_CA_BUNDLE
}
