"""The operations guide, typed word by word on machines with its addresses."""

import re
import shutil
import textwrap
from pathlib import Path

from harness.cluster import FORBIDDEN, binary, wait_for
from harness.machines import InstalledMachines
from harness.manual import sections
from harness.registry import check
from harness.shell import run
from scenarios import scenario

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
# Pages of deploy/docs and their sections. The order matters: each section uses the cluster that the previous one left.
STORIES = {
    "init": (
        ("install.md", ["Build the packages", "From the tarball", "Create the cluster", "Push an image"]),
        ("load-balancing.md", ["Set up HAProxy"]),
        ("monitoring.md", ["Check the cluster", "Schedule backups and checks"]),
        ("upgrades.md", ["Rolling upgrade"]),
        ("backup.md", ["Create a backup"]),
        ("garbage-collection.md", ["Delete an image", "Undo a delete"]),
        ("troubleshooting.md", ["Free a full disk"]),
        ("certificates.md", ["Rotate the secret"]),
        ("membership.md", ["Change a node's address", "Add a node", "Replace a dead node", "Remove a node"]),
        ("load-balancing.md", ["Kill a node during a push", "Drop a node's packets", "Stop the leader"]),
        ("load-balancing.md", ["Terminate TLS at HAProxy"]),
        ("restore.md", ["Test a restore"]),
    ),
    "manual": (
        ("install.md", ["From the tarball"]),
        ("manual-setup.md", ["Configure", "Start", "Secure the cluster", "Push and pull", "Change a node's address"]),
        ("manual-setup.md", ["Add a node", "Replace a dead node"]),
        ("certificates.md", ["Rotate the secret"]),
        ("backup.md", ["Create a backup"]),
        ("restore.md", ["Restore into a running node"]),
    ),
    "grow": (("install.md", ["From the tarball"]), ("membership.md", ["Grow a single node into a cluster"])),
}
NETWORK, NODES, BALANCER = "10.0.0", (1, 2, 3, 4, 5), 10
PLACE = re.compile(r"# (?:(?P<file>.+) )?on (?:every machine|the load balancer|machines? (?P<numbers>[\d, and]+))")
# Commands that cannot be typed here, by their first line, and languages of what is only shown.
LEFT_OUT = {"# in the source checkout": "a release build"}
SHOWN = ("cron", "json")
# podman in a container needs nothing of the kernel so.
PODMAN = {"storage.conf": '[storage]\ndriver = "vfs"\nrunroot = "/run/containers"\ngraphroot = "/var/lib/containers"\n',
          "containers.conf": '[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\n'}
OLD_BYTES = 30 << 20
# In the first line of a block that the reader repeats.
UNTIL = "until it shows the following"
# What the reader copies from earlier output.
TOKEN = re.compile(r"argosy join (\S+)")
PASSWORD = re.compile(r"Password: (\S+)")
READY = "curl -fs --retry 600 --retry-delay 1 --retry-all-errors http://127.0.0.1:5000/readyz"


def story(name):
    """The (title, blocks) pairs to type, in order. Fails if every story omits a block that names a machine."""
    found = sections()
    typed = {key: [(page, title) for page, titles in pages for title in titles] for key, pages in STORIES.items()}
    for page, title in typed[name]:
        check((page, title) in found, f"{page} has no section {title!r} with code blocks")
    untyped = [section for section, blocks in found.items()
               if any(PLACE.match(block) for _, block in blocks) and not any(section in one for one in typed.values())]
    check(not untyped, f"sections name a machine but are not in STORIES: {untyped}")
    return [(title, found[page, title]) for page, title in typed[name]]


def settled(output):
    """The words of `autopilot status`, without the addresses and whichever voter leads."""
    return [word.replace("leader", "voter") for word in output.split() if not word.endswith(":5100")]


class Reader:
    """An operator who does what the book says, block after block."""

    def __init__(self, machines):
        self.machines, self.seen, self.counts, self.left_out = machines, "", {"sh": 0, "toml": 0, "text": 0}, []
        self.token, self.password, self.repeated = None, None, None

    def events(self):
        """What the world brings about while the book is read, by the section before which it happens."""
        return {}

    def check_end(self):
        """Checks what the story has left."""

    def read(self, steps):
        events = self.events()
        for title, blocks in steps:
            events.pop(title, lambda: None)()
            for language, block in blocks:
                self.follow(title, language, block)
        check(not events, f"the book has no section {list(events)}")
        self.check_end()

    def follow(self, title, language, block):
        first = block.splitlines()[0]
        if language in SHOWN or first in LEFT_OUT:
            self.left_out.append(LEFT_OUT.get(first, language))
            return
        check(language in self.counts, f"{title}: nobody knows what to do with a block of {language!r}:\n{block}")
        self.counts[language] += 1
        if language == "text":
            self.compare(title, block)
            return
        place = PLACE.match(first)
        check(place, f"{title}: the first line does not say on which machine:\n{block}")
        check(not self.repeated, f"{title}: the book does not show what to wait for before:\n{block}")
        numbers = [int(number) for number in re.findall(r"\d+", place["numbers"] or "")]
        for number in numbers or ([BALANCER] if "balancer" in place[0] else NODES):
            if language == "toml":
                self.write(number, place["file"], block)
            elif UNTIL in first:
                self.repeated = (number, block)
            else:
                self.type(number, block)

    def type(self, number, block):
        """Fills in the latest join token, and answers podman's prompt for the password."""
        # The book waits for a node for a minute, in which a busy machine may not start one.
        commands = block.replace("--retry 60 ", "--retry 600 ").replace("argosy join TOKEN", f"argosy join {self.token}")
        commands = re.sub(r"podman login -u admin (?!--password)", f"podman login -u admin -p {self.password} ", commands)
        self.seen = self.machines.type(number, commands)
        if "clusterctl member token" in block:
            self.token = self.seen.split()[-1]
        elif token := TOKEN.search(self.seen):
            self.token = token[1]
        if password := PASSWORD.search(self.seen):
            self.password = password[1]

    def compare(self, title, shown):
        if self.repeated:
            (number, block), self.repeated = self.repeated, None
            self.repeat(title, number, block, shown)
            return
        # Numbers and names differ from run to run; the words around them do not.
        lacking = {word for word in shown.split() if word.isalpha()} - set(self.seen.split())
        check(not lacking, f"{title}: the book shows {lacking}, and this was seen:\n{self.seen}")

    def repeat(self, title, number, block, shown):
        def is_shown():
            self.type(number, f"sleep 1\n{block}")
            check(settled(self.seen) == settled(shown), f"the book shows:\n{shown}and this was seen:\n{self.seen}")
            return True

        wait_for(is_shown, title, 120)

    def write(self, number, file, block):
        """Some lines differ from machine to machine, and say so."""
        own = re.sub(rf"(id = |{re.escape(NETWORK)}\.)\d+(?=.*# this machine's)", rf"\g<1>{number}", block)
        path = self.machines.file(number, file.removeprefix("at the end of "))
        with open(path, "a" if file.startswith("at the end of ") else "w") as config:
            config.write(own)

    def mount_backups(self):
        """Gives machine 4 the backup store of machine 1."""
        self.machines.file(4, "/mnt/backups").symlink_to(self.machines.file(1, "/mnt/backups"))


class InitReader(Reader):
    """With a cluster of `argosy init` and `argosy join`."""

    def __init__(self, machines):
        super().__init__(machines)
        self.used = {}

    def events(self):
        return {"Free a full disk": self.push_old, "Rotate the secret": self.check_freed, "Test a restore": self.mount_backups}

    def repeat(self, title, number, block, shown):
        if title == "Replace a dead node":
            self.skip_ten_minutes()
        super().repeat(title, number, block, shown)

    def skip_ten_minutes(self):
        """Shortens the wait as the book suggests. Autopilot still decides everything."""
        self.machines.type(1, "clusterctl autopilot enable --replace-after 10s")
        wait_for(lambda: not re.search(r"(?m)^ 3 ", self.machines.type(1, "sleep 1; clusterctl autopilot status")),
                 "autopilot has removed node 3", 120)
        self.machines.type(1, "clusterctl autopilot enable --replace-after 10m")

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


class ManualReader(Reader):
    """With nodes that are configured by hand."""

    def events(self):
        return {"Change a node's address": lambda: self.type(3, f"ip address add {NETWORK}.13/24 dev eth0"),
                "Restore into a running node": self.lose_cluster}

    def lose_cluster(self):
        """Removes the learner, and stops the rest. Machine 4 keeps its configuration, the secret and the backups."""
        self.type(1, "clusterctl member drain 4; clusterctl member remove 4")
        for number in (1, 2, 4, 5):
            self.type(number, "systemctl stop argosy")
        self.type(4, "rm -r /var/lib/argosy; mv /etc/argosy.secret old.secret")
        self.mount_backups()

    def check_end(self):
        self.type(4, f"{READY}\nclusterctl status")
        self.type(1, f"install -D /etc/argosy.crt /etc/docker/certs.d/{NETWORK}.4:5000/ca.crt\n"
                     f"podman login -u admin --password-stdin {NETWORK}.4:5000 < admin-password\n"
                     f"podman pull {NETWORK}.4:5000/team/hello:v1")


class GrowReader(Reader):
    """With a node of plain `argosy serve`."""

    def events(self):
        return {"Grow a single node into a cluster": self.serve_alone}

    def serve_alone(self):
        self.type(1, f"argosy serve > serve.log 2>&1 &\n{READY}\ntar -c -C /etc hostname | podman import - hello\n"
                     f"podman push --tls-verify=false hello localhost:5000/team/hello:v1\nkill $!; wait $!")

    def check_end(self):
        wait_for(lambda: "failure tolerance: 1" in self.machines.type(1, "sleep 1; clusterctl autopilot status"),
                 "three voters", 120)
        self.type(3, "podman pull --tls-verify=false localhost:5000/team/hello:v1")


def deliver(machines, directory):
    """What the book's first step brings to the machines, and what distributions configure."""
    directory.mkdir()
    run(DEPLOY / "build/dist", "--binaries", Path(binary()).parent, directory)
    for number in (*NODES, BALANCER):
        home = machines.file(number, "/root")
        for file in (*directory.glob("*.tar.gz"), directory / "SHA256SUMS", *DEPLOY.glob("haproxy*.cfg")):
            shutil.copy(file, home)
        (machines.file(number, "/etc/containers")).mkdir(exist_ok=True)
        for name, text in PODMAN.items():
            machines.file(number, f"/etc/containers/{name}").write_text(text)


def logs_of(machines):
    """The log of each node that ever ran, by its number."""
    logs = {number: machines.file(number, "/run/argosy.log") for number in NODES}
    return {number: log.read_text(errors="replace") for number, log in logs.items() if log.exists()}


def read(name, kind):
    """Types a story on new machines."""
    steps = story(name)
    with InstalledMachines(NETWORK, (*NODES, BALANCER)) as machines:
        deliver(machines, machines.home / "dist")
        reader = kind(machines)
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
          f"left out: {', '.join(reader.left_out) or 'nothing'}", flush=True)


@scenario("book", "the operations guide, from `argosy init` to the failure drills, typed on machines of its own", slow=True)
def book():
    read("init", InitReader)


@scenario("book-manual", "the guide to a cluster that is configured by hand, typed on machines of its own", slow=True)
def book_manual():
    read("manual", ManualReader)


@scenario("book-grow", "the guide's steps from `argosy serve` to three nodes, typed on machines of their own", slow=True)
def book_grow():
    read("grow", GrowReader)
