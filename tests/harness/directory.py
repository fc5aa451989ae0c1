"""A real slapd with the users ann and bob. Ann is in the group "Build Team"."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from . import pki
from .daemons import daemon
from .ports import free_ports
from .shell import run

ENTRIES = """\
dn: dc=test
objectClass: domain
dc: test

dn: cn=search,dc=test
objectClass: person
sn: search
userPassword: search-secret

dn: cn=Ann (Ops)*,dc=test
objectClass: inetOrgPerson
sn: Ann
uid: ann
uid: ann.ops
userPassword: ann-secret

dn: cn=Bob,dc=test
objectClass: inetOrgPerson
sn: Bob
uid: bob
userPassword: bob-secret

dn: cn=Build Team,dc=test
objectClass: groupOfNames
member: cn=Ann (Ops)*,dc=test
"""


class Directory:
    def __init__(self, home: Path, scheme: str = "ldaps", address: str = "127.0.0.1") -> None:
        """`settings` lacks the key starttls, and ends within the section [ldap]."""
        self.home, self.ca, self.address = home, pki.issue(home, "ca"), (address, free_ports(1)[0])
        server = pki.issue(home, "ldap", self.ca, ("localhost", address))
        self.url = f"{scheme}://{address}:{self.address[1]}"
        (home / "password").write_text("search-secret\r\n")
        (home / "db").mkdir()
        schemas = "".join(f"include /etc/ldap/schema/{name}.schema\n" for name in ["core", "cosine", "inetorgperson"])
        (home / "slapd.conf").write_text(
            f"{schemas}modulepath /usr/lib/ldap\nmoduleload back_mdb\nallow bind_anon_dn\n"
            f"TLSCertificateFile {server.file}\nTLSCertificateKeyFile {server.key_file}\n"
            f'database mdb\nsuffix "dc=test"\ndirectory {home}/db\naccess to * by users read by anonymous auth\n'
        )
        self.settings = (
            f'[ldap]\nurl = "{self.url}"\nca_file = "{self.ca.file}"\nbind_dn = "cn=search,dc=test"\n'
            f'bind_password_file = "{home}/password"\nuser_base = "dc=test"\ngroup_base = "dc=test"\n'
            "cache_ms = 0\ntimeout_ms = 60000\n"
        )

    @contextlib.contextmanager
    def serving(self, without: tuple[str, ...] = (), needs_tls: bool = True) -> Iterator[None]:
        """Serves the entries, except those that contain one of the texts in `without`."""
        for path in (self.home / "db").iterdir():
            path.unlink()
        config = self.home / "served.conf"
        config.write_text("security tls=1\n" * needs_tls + (self.home / "slapd.conf").read_text())
        kept = [entry for entry in ENTRIES.split("\n\n") if not any(text in entry for text in without)]
        run("slapadd", "-f", config, stdin="\n\n".join(kept) + "\n")
        with daemon(self.home / "slapd.log", self.address, "slapd", "-f", config, "-h", self.url, "-d", "0"):
            yield
