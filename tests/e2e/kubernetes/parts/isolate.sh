# shellcheck shell=bash
# What the control plane and the machines share. Each runs as PID 1 of new network, mount, PID, UTS and IPC namespaces.
# Nothing routes out of their network, and only that makes it safe for the kubelets to accept anonymous requests.

[ $$ = 1 ] || { echo "${0##*/}: must run in namespaces of its own" >&2 && exit 2; }
readonly CONTROL_PLANE=10.200.0.1

# Replaces a file of the host, for this mount namespace only.
cover() { printf '%b\n' "$2" >"private/${1##*/}" && mount --bind "private/${1##*/}" "$1"; }

# Usage: isolate NAME ADDRESS. The working directory keeps everything that would be written to the host.
isolate() {
    mkdir -p log private/{lib,log}
    hostname "$1"
    ip link set lo up
    mount --make-rprivate /
    mount -t tmpfs tmpfs /run
    for name in lib log; do mount --bind "private/$name" "/var/$name"; done
    mount -t sysfs sysfs /mnt
    for path in class/net devices/virtual/net; do mount --bind "/mnt/$path" "/sys/$path"; done
    umount /mnt
    cover /etc/hosts "127.0.0.1 localhost\n$2 $1\n10.96.0.50 registry.example.com"
    cover /etc/resolv.conf "nameserver $CONTROL_PLANE"
    # The kubelet insists on these machine-wide values. The real ones stay unchanged.
    cover /proc/sys/vm/overcommit_memory 1
    cover /proc/sys/kernel/panic 10
    cover /proc/sys/kernel/panic_on_oops 1
}

# Adds a route to the pods of every machine but the one whose number is given.
route_pods() {
    for other in {1..9}; do
        if [ "$other" != "$1" ]; then ip route add "10.244.$other.0/24" via "10.200.0.1$other"; fi
    done
}

make_cgroup() {
    if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
        mkdir -p "/sys/fs/cgroup/$1"
        return
    fi
    for controller in /sys/fs/cgroup/*; do mkdir -p "$controller/$1"; done
    for name in cpus mems; do cat "/sys/fs/cgroup/cpuset/cpuset.$name" >"/sys/fs/cgroup/cpuset/$1/cpuset.$name"; done
}

start() { "$@" >>"log/$1" 2>&1 & }

# Usage: start_proxy KUBECONFIG. The flags keep kube-proxy from changing machine-wide values.
start_proxy() {
    start kube-proxy --kubeconfig "$1" --cluster-cidr 10.244.0.0/16 --oom-score-adj 0 \
        --conntrack-{max-per-core,tcp-timeout-established,tcp-timeout-close-wait}=0
}

# Repeats a command until it succeeds, for at most five minutes.
retry() {
    for _ in {1..600}; do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.5
    done
    "$@"
}
