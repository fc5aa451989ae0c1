"""The static programs on a host whose nsswitch.conf names modules, as Fedora's does."""

import os

import pytest

from harness.cluster import build_directory
from harness.shell import run

pytestmark = pytest.mark.full
MACHINE = 'hostname machine1; ip link set lo up; mount --bind "$0" /etc/nsswitch.conf; exec "$@"'


def test_the_hosts_own_name_loads_no_module(tmp_path):
    (tmp_path / "nsswitch.conf").write_text("hosts: files myhostname dns\n")
    clusterctl = [build_directory() / "static/bin/clusterctl", "--secret-file", os.environ["CLUSTERCTL_SECRET_FILE"]]
    machine = ["unshare", "--mount", "--net", "--uts", "sh", "-ec", MACHINE, tmp_path / "nsswitch.conf"]
    assert run(*machine, *clusterctl, "--endpoints", "machine1:1", "status", check=False).returncode == 3
