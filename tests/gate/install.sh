# shellcheck shell=bash
# Installs what the tests need. Sourced from the repository's root, after deploy/build/prepare.

tools=$CARGO_TARGET_DIR/tools
# Debian keeps haproxy, nginx and named outside a user's PATH.
export PATH=$tools/python/bin:$tools/bin:$tools/notation/usr/bin:$PATH:/usr/sbin:/sbin:$tools/conda/bin

install_for_default() {
    deploy/build/packages curl ca-certificates skopeo haproxy
    install_python tests/requirements.txt
    # This also fails when the installed version is older than .config/nextest.toml requires.
    cargo nextest show-config version >/dev/null 2>&1 || deploy/build/tools cargo-nextest >/dev/null
}

install_for_gate() {
    local packages=(openssl podman buildah umoci nginx keepalived bind9 bind9-dnsutils iproute2 busybox-static procps
        libfaketime apache2-utils slapd ldap-utils pebble age zstd xz-utils bzip2 docker-registry chromium
        chromium-headless-shell fonts-dejavu-core prometheus nftables e2fsprogs)
    docker compose version >/dev/null 2>&1 || packages+=(docker-compose)
    deploy/build/packages "${packages[@]}"
    install_python tests/requirements.txt tests/requirements-gate.txt
}

# Installs the Python packages that the given files list.
install_python() {
    local venv=$tools/python list
    deploy/build/packages python3 python3-venv
    [ -x "$venv/bin/pip" ] || /usr/bin/python3 -m venv --clear "$venv"
    for list; do
        if cmp -s "$list" "$venv/${list##*/}"; then continue; fi
        echo "installing $list"
        "$venv/bin/pip" install --quiet --no-compile --disable-pip-version-check --requirement "$list"
        cp "$list" "$venv"
    done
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

# Usage: unpack_debian NAME SUITE CHECK PACKAGE...
# Unpacks packages of another Debian suite into $tools/NAME, and runs the command CHECK there to see that they work on
# this machine. An apt state of its own keeps the suite out of the machine's.
unpack_debian() {
    local name=$1 suite=$2 check=$3 prefix=$tools/$1 mirror
    shift 3
    if [ -d "$prefix" ]; then return; fi
    deploy/build/packages debian-archive-keyring
    # shellcheck disable=SC2016 # apt expands the field.
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | sed -n 1p)
    if [ -z "$mirror" ]; then
        echo "run: apt knows no Debian mirror to fetch $name from; run apt-get update" >&2
        return 1
    fi
    echo "installing $* from Debian $suite"
    local state=$prefix.apt
    local apt=(apt-get -qq -o "Dir::Etc::SourceList=$state/sources.list" -o Dir::Etc::SourceParts=-
        -o "Dir::State::Lists=$state/lists" -o "Dir::Cache=$state/cache" -o "APT::Sandbox::User=$(id -un)")
    rm -rf "$state"
    mkdir -p "$state/lists/partial" "$state/cache"
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" >"$state/sources.list"
    (cd "$state" && "${apt[@]}" update --error-on=any && "${apt[@]}" download "${@/%//$suite}" &&
        printf '%s\n' ./*.deb | xargs -I {} dpkg-deb -x {} root && cd root && sh -c "$check" >/dev/null) || return 1
    mv "$state/root" "$prefix"
    rm -rf "$state"
}

install_for_full() {
    install_for_gate
    install_conda tests/conda-packages.txt
    # Only sid has it.
    unpack_debian notation sid 'usr/bin/notation version' notation
    # Debian 12's Docker has neither the containerd image store nor buildx.
    local suite
    for suite in trixie sid; do
        unpack_debian "docker-$suite" "$suite" 'usr/sbin/dockerd --version && usr/bin/containerd --version' \
            docker.io docker-cli docker-buildx containerd
    done
    # A test cannot install these itself, because it may run in a network that reaches no mirror.
    local packages=(
        golang-github-coreos-bbolt-dev                    # for the planted vulnerability database
        systemd binutils gnupg rpm                        # for building, signing and booting the packages
        containernetworking-plugins iptables conntrack jq # for the machines of Kubernetes
        btrfs-progs xfsprogs libnss-myhostname
    )
    deploy/build/packages "${packages[@]}"
    # Scenarios build the manual, and run without the machine's certificates for a mirror.
    deploy/build/tools mdbook >/dev/null
}

# Uses the running docker daemon, or starts one that stop_docker ends.
start_docker() {
    if docker version >/dev/null 2>&1; then return; fi
    if [ "$(id -u)" != 0 ]; then
        echo "run: no docker daemon is reachable, and only root can start one" >&2
        return 1
    fi
    deploy/build/packages docker.io
    # The client is a package of its own since Debian 13.
    command -v docker >/dev/null || deploy/build/packages docker-cli
    # Under systemd, the package has started its daemon.
    if docker version >/dev/null 2>&1; then return; fi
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
