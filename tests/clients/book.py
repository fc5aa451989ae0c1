"""The operations guide, typed word by word on machines with its addresses."""

import re
import shutil
import textwrap
from pathlib import Path

from harness.cluster import FORBIDDEN, binary, wait_for
from harness.machines import InstalledMachines
from harness.registry import check
from harness.shell import run
from scenarios import scenario

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
# Pages of deploy/docs and their sections. The order matters: each section uses the cluster that the previous one left.
STORY = (
    ("install.md", ["Build the packages", "From the tarball", "Configure", "Start", "Push and pull"]),
    ("load-balancing.md", ["Set up HAProxy"]),
    ("monitoring.md", ["Check the cluster", "Schedule backups and checks"]),
    ("upgrades.md", ["Rolling upgrade"]),
    ("backup.md", ["Create a backup"]),
    ("garbage-collection.md", ["Delete an image", "Undo a delete"]),
    ("troubleshooting.md", ["Free a full disk"]),
    ("certificates.md", ["Rotate the secret"]),
    ("membership.md", ["Change a node's address", "Add a node", "Replace a dead node", "Remove a node"]),
    ("load-balancing.md", ["Kill a node during a push", "Stop the leader"]),
    ("backup.md", ["Test a restore"]),
)
NETWORK, NODES, BALANCER = "10.0.0", (1, 2, 3, 4, 5), 10
BLOCK_OR_TITLE = re.compile(r"^( *)```(\w*)\n(.*?)^\1```$|^##+ ([^\n]+)$", re.M | re.S)
PLACE = re.compile(r"# (?:(?P<file>.+) )?on (?:every machine|the load balancer|machines? (?P<numbers>[\d, and]+))")
# Commands that cannot be typed here, by their first line, and languages of what is only shown.
LEFT_OUT = {"# in the source checkout": "a release build"}
SHOWN = ("cron", "json")
# podman in a container needs nothing of the kernel so.
PODMAN = {"storage.conf": '[storage]\ndriver = "vfs"\nrunroot = "/run/containers"\ngraphroot = "/var/lib/containers"\n',
          "containers.conf": '[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\n'}
OLD_BYTES = 30 << 20


def sections():
    """The (language, block) pairs of the guide, by page and nearest heading."""
    found = {}
    for page in sorted((DEPLOY / "docs").glob("*.md")):
        title = ""
        for _, language, block, heading in BLOCK_OR_TITLE.findall(page.read_text()):
            if heading:
                title = heading
            else:
                found.setdefault((page.name, title), []).append((language, textwrap.dedent(block)))
    return found


def story():
    """The (title, blocks) pairs to type, in order. Fails if STORY omits a block that names a machine."""
    remaining, steps = sections(), []
    for page, titles in STORY:
        for title in titles:
            check((page, title) in remaining, f"{page} has no section {title!r} with code blocks")
            steps.append((title, remaining.pop((page, title))))
    untyped = [section for section, blocks in remaining.items() if any(PLACE.match(block) for _, block in blocks)]
    check(not untyped, f"sections name a machine but are not in STORY: {untyped}")
    return steps


class Reader:
    """An operator who does what the book says, block after block."""

    def __init__(self, machines):
        self.machines, self.seen, self.counts, self.left_out = machines, "", {"sh": 0, "toml": 0, "text": 0}, []
        # What the world brings about while the book is read, by the section before which it happens.
        self.events = {"Rolling upgrade": self.extract_binaries, "Free a full disk": self.push_old,
                       "Rotate the secret": self.check_freed}
        self.used = {}

    def read(self, steps):
        for title, blocks in steps:
            self.events.pop(title, lambda: None)()
            for language, block in blocks:
                self.follow(title, language, block)
        check(not self.events, f"the book has no section {list(self.events)}")

    def follow(self, title, language, block):
        first = block.splitlines()[0]
        if language in SHOWN or first in LEFT_OUT:
            self.left_out.append(LEFT_OUT.get(first, language))
            return
        check(language in self.counts, f"{title}: nobody knows what to do with a block of {language!r}:\n{block}")
        self.counts[language] += 1
        if language == "text":
            # Numbers and names differ from run to run; the words around them do not.
            lacking = {word for word in block.split() if word.isalpha()} - set(self.seen.split())
            check(not lacking, f"{title}: the book shows {lacking}, and this was seen:\n{self.seen}")
            return
        place = PLACE.match(first)
        check(place, f"{title}: the first line does not say on which machine:\n{block}")
        numbers = [int(number) for number in re.findall(r"\d+", place["numbers"] or "")]
        for number in numbers or ([BALANCER] if "balancer" in place[0] else NODES):
            if language == "toml":
                self.write(number, place["file"], block)
            else:
                # The book waits for a node for a minute, in which a busy machine may not start one.
                self.seen = self.machines.type(number, block.replace("--retry 60", "--retry 600"))

    def write(self, number, file, block):
        """Some lines differ from machine to machine, and say so."""
        own = re.sub(rf"(id = |{re.escape(NETWORK)}\.)\d+(?=.*# this machine's)", rf"\g<1>{number}", block)
        path = self.machines.file(number, file.removeprefix("at the end of "))
        with open(path, "a" if file.startswith("at the end of ") else "w") as config:
            config.write(own)

    def extract_binaries(self):
        """Types the command that the upgrade page gives inline."""
        command, = re.findall(r"`(tar [^`]+)`", (DEPLOY / "docs/upgrades.md").read_text())
        for number in (1, 2, 3):
            self.machines.type(number, command)

    def blob_bytes(self):
        """What the blobs of each node take, without what waits in the trash."""
        return {number: int(self.machines.type(number, "du -sb --exclude=trash /var/lib/argosy/blobs").split()[0])
                for number in (1, 2, 3)}

    def push_old(self):
        """An image that nobody needs."""
        self.used = self.blob_bytes()
        self.machines.type(1, f"head -c {OLD_BYTES} /dev/urandom > old; tar -c old | podman import - old\n"
                              "podman push old registry.example.com/team/old:v1; rm old")

    def check_freed(self):
        """Each node deletes its copies in its own time."""
        def is_freed():
            for number, used in self.blob_bytes().items():
                before = self.used[number]
                check(used < before + OLD_BYTES / 2, f"node {number} uses {used} bytes for blobs, {before} before")
            return True

        wait_for(is_freed, "the disks are freed", 30)


def deliver(machines, directory):
    """What the book's first step brings to the machines, and what distributions configure."""
    directory.mkdir()
    run(DEPLOY / "build/dist", "--binaries", Path(binary()).parent, directory)
    for number in (*NODES, BALANCER):
        home = machines.file(number, "/root")
        for file in (*directory.glob("*.tar.gz"), directory / "SHA256SUMS", DEPLOY / "haproxy.cfg"):
            shutil.copy(file, home)
        (machines.file(number, "/etc/containers")).mkdir(exist_ok=True)
        for name, text in PODMAN.items():
            machines.file(number, f"/etc/containers/{name}").write_text(text)


def logs_of(machines):
    """The log of each node that ever ran, by its number."""
    logs = {number: machines.file(number, "/run/argosy.log") for number in NODES}
    return {number: log.read_text(errors="replace") for number, log in logs.items() if log.exists()}


@scenario("book", "the operations guide, from installation to the failure drills, typed on machines of its own",
          slow=True)
def book():
    steps = story()
    with InstalledMachines(NETWORK, (*NODES, BALANCER)) as machines:
        deliver(machines, machines.home / "dist")
        reader = Reader(machines)
        try:
            reader.read(steps)
        except BaseException:
            for number, log in logs_of(machines).items():
                print(f"      the log of node {number} ends so:\n" + textwrap.indent(log[-3000:], " " * 8), flush=True)
            raise
        lines = [line for log in logs_of(machines).values() for line in log.splitlines()]
        broken = [line for line in lines if any(word in line for word in FORBIDDEN)]
        check(not broken, "; ".join(broken))
    counts = reader.counts
    print(f"      {counts['sh']} blocks typed, {counts['toml']} of configuration, {counts['text']} of output compared; "
          f"left out: {', '.join(reader.left_out)}", flush=True)
