#!/usr/bin/python3
"""Stands in for systemctl on the machines of a test: runs a unit's own ExecStart line as the unit's own user.

Of units it knows what those of the operator's book need. Called `journalctl` it prints a unit's log.
"""

import os
import pwd
import resource
import shlex
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

PLACES = (Path("/etc/systemd/system"), Path("/usr/local/lib/systemd/system"), Path("/lib/systemd/system"))
# What systemd gives a service: nothing of the shell in which somebody types.
ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
START_SECONDS, STOP_SECONDS = 90, 300


class Unit:
    """A unit file and the process that belongs to it."""

    def __init__(self, name):
        self.name = name.removesuffix(".service")
        files = [place / f"{self.name}.service" for place in PLACES]
        files = [file for file in files if file.exists()]
        if not files:
            sys.exit(f"Unit {self.name}.service not found.")
        self.lines = files[0].read_text().splitlines()
        self.log, self.main, self.keeper = (Path(f"/run/{self.name}.{what}") for what in ("log", "main", "keeper"))
        self.notify = Path(f"/run/{self.name}.notify") if self.value("Type") == "notify" else None

    def values(self, key):
        return [line.partition("=")[2] for line in self.lines if line.startswith(f"{key}=")]

    def value(self, key, otherwise=""):
        return (self.values(key) or [otherwise])[-1]

    def environment(self):
        pairs = [pair.partition("=") for line in self.values("Environment") for pair in shlex.split(line)]
        notify = {"NOTIFY_SOCKET": str(self.notify)} if self.notify else {}
        return {**ENVIRONMENT, **notify, **{name: value for name, _, value in pairs}}

    def start(self):
        if self.keeper.exists():
            return
        if not self.notify:
            self.spawn_keeper()
            return
        # As under systemd, the next command finds such a service listening.
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices:
            self.notify.unlink(missing_ok=True)
            notices.bind(str(self.notify))
            notices.settimeout(START_SECONDS)
            self.spawn_keeper()
            while b"READY=1" not in notices.recv(4096):
                pass

    def spawn_keeper(self):
        with open(self.log, "ab") as log:
            keeper = subprocess.Popen([__file__, "keep", self.name], stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                                      cwd="/", env=ENVIRONMENT, start_new_session=True)
        self.keeper.write_text(str(keeper.pid))

    def stop(self):
        if not self.keeper.exists():
            return
        os.kill(int(self.keeper.read_text()), signal.SIGTERM)
        deadline = time.monotonic() + STOP_SECONDS
        while self.keeper.exists():
            if time.monotonic() > deadline:
                sys.exit(f"{self.name} did not stop within {STOP_SECONDS} s")
            time.sleep(0.05)

    def reload(self):
        for line in self.values("ExecReload"):
            subprocess.run(["sh", "-c", line], check=True, env={**self.environment(), "MAINPID": self.main.read_text()})

    def keep(self):
        """Runs the program until somebody stops it, again and again when it fails."""
        stopping = []

        def stop(*_):
            stopping.append(True)
            if self.main.exists():
                os.kill(int(self.main.read_text()), signal.SIGTERM)

        signal.signal(signal.SIGTERM, stop)
        while not self.keeper.exists():  # Written by who started this.
            time.sleep(0.01)
        user = pwd.getpwnam(self.value("User", "root"))
        for key, parent in (("StateDirectory", "/var/lib"), ("RuntimeDirectory", "/run")):
            if self.value(key):
                directory = Path(parent) / self.value(key)
                directory.mkdir(exist_ok=True)
                directory.chmod(int(self.value(f"{key}Mode", "0755"), 8))
                os.chown(directory, user.pw_uid, user.pw_gid)
        if self.value("LimitNOFILE"):
            # Not more than the machine under the machines allows.
            _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (min(int(self.value("LimitNOFILE")), most), most))
        while not stopping:
            process = subprocess.Popen(["sh", "-c", f"exec {self.value('ExecStart')}"], cwd="/", env=self.environment(),
                                       user=user.pw_uid, group=user.pw_gid, extra_groups=[])
            self.main.write_text(str(process.pid))
            code = process.wait()
            self.main.unlink()
            is_final = code == 0 or str(code) in self.value("RestartPreventExitStatus").split()
            if is_final or self.value("Restart", "no") == "no":
                break
            time.sleep(0 if stopping else float(self.value("RestartSec", "0.1").rstrip("s")))
        self.keeper.unlink(missing_ok=True)


def main(verb, *words):
    """systemctl VERB [--now] [--signal=SIGNAL] UNIT..."""
    if verb == "daemon-reload":
        return
    options = [word for word in words if word.startswith("-")]
    for unit in [Unit(word) for word in words if word not in options]:
        if verb in ("stop", "restart") or (verb == "disable" and "--now" in options):
            unit.stop()
        if verb in ("start", "restart") or (verb == "enable" and "--now" in options):
            unit.start()
        elif verb == "reload":
            unit.reload()
        elif verb == "keep":
            unit.keep()
        elif verb == "kill":
            number = next((option.removeprefix("--signal=") for option in options), "TERM")
            os.kill(int(unit.main.read_text()), signal.Signals[f"SIG{number}"])
        elif verb not in ("stop", "disable", "enable"):
            sys.exit(f"systemctl {verb} is not known here")


if __name__ == "__main__":
    if Path(__file__).name == "journalctl":
        print(Unit(sys.argv[sys.argv.index("-u") + 1]).log.read_text(errors="replace"), end="")
    else:
        main(*sys.argv[1:])
