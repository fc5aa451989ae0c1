# shellcheck shell=bash
# What `up --secure` adds. Sourced.

# make_certificates DIR: a CA and a certificate for loopback, unless a valid one is there.
make_certificates() {
    local tls=$1 key=(-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 825) output
    "$(dirname "${BASH_SOURCE[0]}")/../build/packages" openssl
    if openssl x509 -checkend 86400 -in "$tls/server.crt" >/dev/null 2>&1; then return; fi
    mkdir -p "$tls/trust"
    if ! output=$(
        exec 2>&1
        umask 077
        openssl req -x509 "${key[@]}" -subj "/CN=Argosy local CA" -keyout "$tls/ca.key" -out "$tls/ca.crt" \
            -addext keyUsage=critical,keyCertSign &&
            openssl req -x509 "${key[@]}" -subj /CN=localhost -CA "$tls/ca.crt" -CAkey "$tls/ca.key" \
                -addext basicConstraints=critical,CA:FALSE -addext extendedKeyUsage=serverAuth \
                -addext subjectAltName=DNS:localhost,IP:127.0.0.1 -keyout "$tls/server.key" -out "$tls/leaf.crt"
    ); then
        fail "failed to create certificates: $output"
    fi
    # Without its key the CA can sign nothing else, so it is safe to trust.
    rm "$tls/ca.key"
    chmod 644 "$tls/ca.crt"
    cp "$tls/ca.crt" "$tls/trust"
    cat "$tls/leaf.crt" "$tls/ca.crt" >"$tls/server.crt"
    rm "$tls/leaf.crt"
}

# add_admin PASSWORD_FILE CLUSTERCTL...: adds the user once, so that later changes to it stay.
add_admin() {
    local file=$1
    shift
    if [ ! -e "$file" ]; then
        (umask 077 && openssl rand -hex 16 >"$file.new")
        # `passwd` resumes a run that was interrupted after `add`.
        "$@" user add admin --password-stdin <"$file.new" >/dev/null ||
            "$@" user passwd admin --password-stdin <"$file.new" >/dev/null
        "$@" grant add user:admin admin '*' >/dev/null
        mv "$file.new" "$file"
    fi
    "$@" auth enable >/dev/null
}
