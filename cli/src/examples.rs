//! The examples in clusterctl's help.

/// Each entry is a command and the arguments of its example, as they are typed in a shell.
const EXAMPLES: &[(&str, &str)] = &[
    ("apply", "-f rules/ --prune --strict"),
    (
        "audit list",
        "--action delete --target 'shop/*' --since 24h",
    ),
    ("audit retention", "--max-events 2000000 --max-age 730d"),
    ("auth can-i", "user:ann push shop/api"),
    ("autopilot enable", "--replace-after 10m --max-voters 5"),
    ("backup create", "--to /var/backups/argosy"),
    ("backup delete", "--keep 7 --from /var/backups/argosy"),
    ("backup fill", "--from /var/backups/argosy"),
    (
        "backup restore",
        "latest --from /var/backups/argosy --old-secret-file old.secret",
    ),
    (
        "backup schedule set",
        "--to s3://bucket/argosy --every 24h --keep 7",
    ),
    ("backup verify", "--from /var/backups/argosy"),
    (
        "certs operator",
        "--name ann --secret-file /etc/argosy.secret --out ann.pem",
    ),
    ("completions", "bash > /etc/bash_completion.d/clusterctl"),
    ("diff", "-f rules/ --prune"),
    ("edge set", "--max-absence 3d"),
    ("edge warm", "shop/api:v2 --region asia --wait"),
    ("events", "--follow --action 'manifest.*' --target 'shop/*'"),
    ("explain", "shop/api:stable --as robot:shop.ci"),
    ("find", "'shop/api:1.*' --sort version"),
    ("get", "--mine > rules/registry.toml"),
    ("grant add", "robot:shop.ci push 'shop/*'"),
    ("grant list", "shop/api"),
    ("grant remove", "robot:shop.ci push 'shop/*'"),
    ("group add", "developers ann bob"),
    ("group remove", "developers bob"),
    ("imageset apply", "plant -f images.txt --wait"),
    ("immutable add", "'shop/*' 'v*' --strict"),
    ("immutable remove", "'shop/*' 'v*'"),
    (
        "config set",
        "auth.requests_per_second=100 ui.session_lifetime_ms=2h",
    ),
    ("config unset", "oidc"),
    ("import", "./layout --repository shop/api"),
    (
        "init",
        "--member 1=10.0.0.1:5100 --member 2=10.0.0.2:5100 --member 3=10.0.0.3:5100",
    ),
    ("login", "https://registry.example.com --username ann"),
    (
        "maintenance on",
        "--message 'Moving storage; back at 14:00 UTC'",
    ),
    (
        "manifest block",
        "shop/api:v1.4 --reason 'CVE-2026-1234; use v1.5'",
    ),
    ("manifest delete", "'ci/*' --untagged --dry-run"),
    ("member add", "4=node4.example.com:5100"),
    ("member replace", "3 5=node5.example.com:5100"),
    ("mirror-config", "containerd --to /etc/containerd/certs.d"),
    ("placement explain", "shop/api"),
    ("placement set", "rules.toml --dry-run"),
    ("quota remove", "'shop/*'"),
    ("quota set", "'shop/*' 500GiB"),
    ("release apply", "release.toml --strict"),
    ("release rewind", "'shop/*' --to '2h ago' --dry-run"),
    ("release rollback", "shop-2.4 --dry-run"),
    ("repo activity", "shop/api --days 90"),
    ("repo describe", "shop/api 'The API of the web shop'"),
    ("repo list", "shop/"),
    ("repo readme", "shop/api --file README.md"),
    ("requests", "--principal robot:shop.ci --kind refused"),
    ("retention add", "'shop/*' 'pr-*' --keep-last 10 --dry-run"),
    ("retention remove", "'shop/*' 'pr-*'"),
    ("retention run", "'shop/*' --dry-run"),
    ("robot add", "shop.ci --expires 90d"),
    ("route add", "10.4.0.0/16 --region asia"),
    ("route explain", "10.4.7.20"),
    ("scan find", "CVE-2026-1234"),
    ("scan run", "shop/api:stable"),
    (
        "scan set",
        "'shop/*' --every 24h --block high --exempt robot:shop.ci",
    ),
    ("scan show", "shop/api:stable"),
    ("scan summary", "'shop/*' --by team"),
    ("scan wait", "shop/api:build-57"),
    (
        "signature set",
        "'prod/*' --key cosign.pub --require --exempt robot:signer --strict",
    ),
    ("signature verify", "prod/api:v1"),
    ("skipped dismiss", "/var/lib/registry"),
    (
        "snapshot export",
        "--key hq --repos 'prod/*' --to week1.tar",
    ),
    ("snapshot import", "week1.tar --receipt receipt.json"),
    ("snapshot keygen", "--out hq"),
    ("snapshot trust add", "vendor vendor.pub --repos 'vendor/*'"),
    ("snapshot verify", "week1.tar --key hq.pub"),
    (
        "sync add",
        "base --from docker.io --repos library/alpine --tags '3.*' --every 6h",
    ),
    ("tag copy", "staging/api:v2 prod/api:v2"),
    ("tag delete", "'shop/api:pr-17-*' --dry-run"),
    ("tag diff", "shop/api:v1 v2"),
    ("tag history", "shop/api:stable"),
    ("tag list", "shop/api"),
    ("tag restore", "shop/api:stable --revision 4711"),
    ("token create", "ann --role pull --repos 'shop/*'"),
    ("upstream add", "hub docker.io --max-size 200GiB"),
    ("usage", "'shop/*'"),
    ("user add", "ann --password-stdin < password.txt"),
    (
        "webhook add",
        "deploy https://ci.example.com/hook --repos 'shop/*' --action tag.update",
    ),
];

/// Returns the example command line for a command such as `tag list`, if the command has one.
pub(crate) fn of(path: &str) -> Option<String> {
    let (_, arguments) = EXAMPLES.iter().find(|(command, _)| *command == path)?;
    Some(format!("clusterctl {path} {arguments}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Splits a line at spaces outside single quotes, and drops a redirection at its end.
    fn shell_words(line: &str) -> Vec<&str> {
        let mut words = Vec::new();
        for (position, part) in line.split('\'').enumerate() {
            let is_quoted = position % 2 == 1;
            if is_quoted {
                words.push(part);
            } else {
                words.extend(part.split_whitespace());
            }
        }
        let is_argument = |word: &&str| !["<", ">"].contains(word);
        words.into_iter().take_while(is_argument).collect()
    }

    #[test]
    fn the_examples_parse() {
        let program = crate::program();
        for (path, _) in EXAMPLES {
            let line = of(path).unwrap();
            if let Err(error) = program.clone().try_get_matches_from(shell_words(&line)) {
                panic!("{line}: {error}");
            }
        }
    }
}
