"""Backups in a bucket of an S3 server."""

import contextlib
import json
import os
import shutil
import subprocess
import tempfile

from backups import create, delete, fresh, images, refused, restore, verify
from faults import whole
from harness.cluster import Cluster, binary, wait_for
from harness.ports import free_ports
from harness.registry import check, sha256
from harness.shell import environment, run
from scenarios import scenario


@contextlib.contextmanager
def s3(**more):
    """A real S3 server with a bucket, and how clusterctl reaches it."""
    program = shutil.which("moto_server")
    check(program, "moto_server is not installed (pip install 'moto[server]')")
    port, = free_ports(1)
    with tempfile.TemporaryFile() as log:
        process = subprocess.Popen([program, "-H", "127.0.0.1", "-p", str(port)], stdin=subprocess.DEVNULL, stdout=log,
                                   stderr=log, env=environment(**more))
        try:
            url = f"http://127.0.0.1:{port}"
            reach = {"AWS_ENDPOINT_URL": url, "AWS_REGION": "us-east-1", "AWS_ACCESS_KEY_ID": "key",
                     "AWS_SECRET_ACCESS_KEY": "secret"}
            wait_for(lambda: curl("-X", "PUT", f"{url}/backups").returncode == 0, "the S3 server answers", 60)
            yield reach
        finally:
            process.terminate()
            process.wait()


def curl(*arguments):
    return run("curl", "--silent", "--fail", "--show-error", *arguments, check=False)


@scenario("backup-s3", "the same in a bucket of an S3 server: create, list, verify, restore; keys and addresses that are wrong")
def bucket():
    with Cluster(3) as cluster, s3() as reach:
        made = images(cluster, 5)
        # Two parts.
        large = os.urandom(9 << 20)
        cluster.registry().push_blob("team/app", large)
        node, url = cluster.nodes[0], "s3://backups/of/ours"
        backup = create(node, url, **reach)
        check((backup["blobs"], backup["written_blobs"]) == (16, 16), f"{backup}")
        again = create(node, url, **reach)
        check((again["blobs"], again["written_blobs"]) == (16, 0), f"{again}")
        listed = json.loads(run(binary("clusterctl"), "--output", "json", "backup", "list", "--from", url, **reach))
        check(len(listed) == 2 and all(one["complete"] for one in listed), f"{listed}")
        check(verify(url, **reach)[:2][0] == 0, "verify")
        cluster.registry().push_blob("team/app", os.urandom(2000))
        newest = create(node, url, **reach)
        gone = delete(url, "--keep", "2", **reach)
        check((gone["backups"], gone["blobs"]) == ([backup["id"]], 0), f"{gone}")
        check(delete(url, newest["id"], **reach)["blobs"] == 1, "the blob of the newest backup only")
        backup = again
        with fresh() as new:
            done = restore(new.nodes[0], backup["id"], url, **reach)
            check(done["restored_blobs"] == 16 and done["missing"] == [], f"{done}")
            new.nodes[0].wait_ready()
            for tag, image in made.items():
                whole(new.registry(), "team/app", image, tag)
            new.registry().holds("team/app", sha256(large), large)
        digits = sha256(large)[7:]
        object_url = f"{reach['AWS_ENDPOINT_URL']}/backups/of/ours/blobs/sha256/{digits[:2]}/{digits}"
        check(curl("-X", "DELETE", object_url).returncode == 0, "the object is not deleted")
        code, told, _ = verify(url, backup["id"], **reach)
        check(code == 1 and digits in told["problems"][0] and "is missing" in told["problems"][0], f"{told}")
        create_at = lambda to, **more: create(node, to, check=False, **{**reach, **more})
        refused(create_at("s3://nowhere/at-all"), "s3://nowhere/at-all", "NoSuchBucket")
        nobody, = free_ports(1)
        refused(create_at(url, AWS_ENDPOINT_URL=f"http://127.0.0.1:{nobody}"), url)
        # One that knows nobody: it makes the bucket without asking, and then asks.
        with s3(INITIAL_NO_AUTH_ACTION_COUNT="1") as strict:
            refused(create(node, url, check=False, **strict), url, "InvalidAccessKeyId")
        refused(create_at("ftp://x"), "is neither a directory nor")
        refused(create_at("/proc/nothing"), "/proc/nothing")
