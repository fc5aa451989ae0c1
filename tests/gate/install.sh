# shellcheck shell=bash
# Installs what the tests need. Sourced from the repository's root, after deploy/build/prepare.

NEXTEST_VERSION=0.9.143
tools=$CARGO_TARGET_DIR/tools
# Debian keeps haproxy, nginx and named outside a user's PATH.
export PATH=$tools/python/bin:$tools/cargo/bin:$tools/notation/usr/bin:$PATH:/usr/sbin:/sbin:$tools/conda/bin

install_packages() {
    local packages=(curl ca-certificates openssl skopeo podman buildah umoci haproxy nginx keepalived bind9
        bind9-dnsutils iproute2 busybox-static procps libfaketime apache2-utils slapd ldap-utils pebble
        age zstd xz-utils bzip2 docker-registry chromium fonts-dejavu-core prometheus)
    command -v docker >/dev/null || packages+=(docker.io)
    docker compose version >/dev/null 2>&1 || packages+=(docker-compose)
    deploy/build/packages "${packages[@]}"
    # A package of its own since Debian 13.
    command -v docker >/dev/null || deploy/build/packages docker-cli
}

install_python() {
    local venv=$tools/python
    deploy/build/packages python3 python3-venv
    if cmp -s tests/requirements.txt "$venv/requirements.txt"; then return; fi
    echo "installing tests/requirements.txt"
    /usr/bin/python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet --no-compile --disable-pip-version-check --requirement tests/requirements.txt
    cp tests/requirements.txt "$venv"
}

install_nextest() {
    # Also fails when the installed version is older than .config/nextest.toml requires.
    if cargo nextest show-config version >/dev/null 2>&1; then return; fi
    echo "building cargo-nextest $NEXTEST_VERSION, once"
    env -u CARGO_TARGET_DIR CARGO_PROFILE_DEV_DEBUG=false \
        cargo install --quiet --locked --debug --root "$tools/cargo" "cargo-nextest@$NEXTEST_VERSION"
}

# Installs the conda-forge packages that file $1 lists, if any.
install_conda() {
    local prefix=$tools/conda packages
    mapfile -t packages < <(awk 'NF && !/^#/ { print $1 }' "$1")
    if [ ${#packages[@]} -eq 0 ]; then return; fi
    if cmp -s "$1" "$prefix/packages.txt"; then return; fi
    if ! command -v micromamba >/dev/null; then
        echo "run: this tier needs ${packages[*]} from conda-forge; install micromamba and run it again" >&2
        return 1
    fi
    rm -rf "$prefix"
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "${packages[@]}"
    cp "$1" "$prefix/packages.txt"
}

# Unpacks notation from Debian sid, the only suite that has it. An apt state of its own keeps sid out of the machine's.
install_notation() {
    local prefix=$tools/notation mirror
    if [ -x "$prefix/usr/bin/notation" ]; then return; fi
    deploy/build/packages debian-archive-keyring
    # shellcheck disable=SC2016 # apt expands the field.
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | sed -n 1p)
    if [ -z "$mirror" ]; then
        echo "run: apt knows no Debian mirror to fetch notation from; run apt-get update" >&2
        return 1
    fi
    echo "installing notation from Debian sid"
    local state=$prefix.apt
    local apt=(apt-get -qq -o "Dir::Etc::SourceList=$state/sources.list" -o Dir::Etc::SourceParts=-
        -o "Dir::State::Lists=$state/lists" -o "Dir::Cache=$state/cache" -o "APT::Sandbox::User=$(id -un)")
    rm -rf "$prefix" "$state"
    mkdir -p "$state/lists/partial" "$state/cache"
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror sid main" >"$state/sources.list"
    (cd "$state" && "${apt[@]}" update --error-on=any && "${apt[@]}" download notation/sid &&
        dpkg-deb -x notation_*.deb root && root/usr/bin/notation version >/dev/null) || return 1
    mv "$state/root" "$prefix"
    rm -rf "$state"
}

install_for_full() {
    install_conda tests/conda-packages.txt
    install_notation
    # For the planted vulnerability database.
    deploy/build/packages golang-github-coreos-bbolt-dev
}

# Uses the running docker daemon, or starts one that stop_docker ends.
start_docker() {
    if docker version >/dev/null 2>&1; then return; fi
    if [ "$(id -u)" != 0 ]; then
        echo "run: no docker daemon is reachable, and only root can start one" >&2
        return 1
    fi
    deploy/build/packages docker.io
    local home=$CARGO_TARGET_DIR/docker tenths
    mkdir -p "$home"
    export DOCKER_HOST=unix://$home/docker.sock
    dockerd --host "$DOCKER_HOST" --data-root "$home/data" --exec-root "$home/exec" --pidfile "$home/pid" \
        >"$home/log" 2>&1 &
    docker_pid=$!
    for ((tenths = 0; tenths < 1200; tenths++)); do
        if docker version >/dev/null 2>&1; then return; fi
        sleep 0.1
    done
    tail -n 10 "$home/log" >&2
    echo "run: the docker daemon did not start" >&2
    return 1
}

stop_docker() {
    if [ -n "${docker_pid:-}" ]; then kill "$docker_pid" 2>/dev/null || true; fi
}
