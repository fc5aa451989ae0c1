# deploy/build/dist defines argosy_version, and argosy_tree as the directory that becomes /usr.
Name: argosy
Version: %{argosy_version}
Release: 1
Summary: Replicated registry for container images and OCI artifacts
License: Apache-2.0
# The binaries are static.
AutoReqProv: no
Requires(pre): /usr/sbin/useradd /usr/sbin/groupadd
Recommends: ca-certificates

%global __os_install_post %{nil}
%global _build_id_links none

%description
Every node serves the OCI distribution API. Tags and manifests are replicated
with Raft, and blobs are copied between the nodes' own disks.

This package contains the server, argosy, and the admin tool, clusterctl.

%install
mkdir -p %{buildroot}
cp -a %{argosy_tree} %{buildroot}/usr
cd %{argosy_tree}/share/doc/argosy
install -D -m 644 -t %{buildroot}/usr/share/licenses/argosy LICENSE THIRD-PARTY-NOTICES.txt

%files
/usr/bin/*
/usr/lib/systemd/system/argosy.service
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
/usr/share/man/man1/*
%doc /usr/share/doc/argosy
%license /usr/share/licenses/argosy

%pre
getent group argosy >/dev/null || groupadd --system argosy
getent passwd argosy >/dev/null ||
    useradd --system --gid argosy --home-dir /var/lib/argosy --shell /usr/sbin/nologin argosy

%post
# Neither starts nor restarts the node: upgrading all machines at once would cost the cluster its quorum.
if [ -d /run/systemd/system ]; then systemctl daemon-reload || true; fi

%preun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then systemctl disable --now argosy || true; fi

%postun
# The data, the secret and their owner stay: this node may hold the last copy of a blob.
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then systemctl daemon-reload || true; fi
