# Sourced by tests/chaos, tests/soak and tests/failpoints: packages, and the programs to run. Builds nothing if ARGOSY_BIN_DIR has them.

unset SSL_CERT_FILE SSL_CERT_DIR CURL_CA_BUNDLE REQUESTS_CA_BUNDLE AWS_CA_BUNDLE
"$root/deploy/build/packages" e2fsprogs xfsprogs libfaketime util-linux

# Not in a subshell: the program finds the nodes by CARGO_TARGET_DIR.
ARGOSY_QUICK_BUILD=${ARGOSY_BIN_DIR:+1} source "$root/deploy/build/prepare"

# Builds what is missing and prints the program that makes the faults.
faults() {
    if [ -n "${ARGOSY_BIN_DIR:-}" ] && [ -x "$ARGOSY_BIN_DIR/faults" ]; then
        printf '%s\n' "$ARGOSY_BIN_DIR/faults"
        return
    fi
    source "$root/tests/gate/builds.sh"
    (cd "$root" && cargo build --quiet "${workspace[@]}" --bins "${optimised[@]}" >&2) || return
    printf '%s\n' "$CARGO_TARGET_DIR/debug/faults"
}
