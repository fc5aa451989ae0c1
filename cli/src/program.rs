//! The command line as people see it: commands by task, examples, and the flags of plans.

use std::fmt::Write as _;

use clap::Command;

use crate::review;

/// Every command is in one.
const TASKS: [(&str, &[&str]); 8] = [
    ("Log in", &["login", "logout", "whoami"]),
    ("Images", &["repo", "tag", "manifest", "explain", "release"]),
    (
        "Rules",
        &[
            "immutable",
            "quota",
            "retention",
            "scan",
            "signature",
            "get",
            "diff",
            "apply",
        ],
    ),
    (
        "Access",
        &["auth", "user", "group", "robot", "token", "grant"],
    ),
    (
        "Monitoring",
        &[
            "health", "status", "requests", "job", "audit", "events", "webhook", "check", "debug",
        ],
    ),
    (
        "Other registries and air gaps",
        &[
            "imageset",
            "mirror-config",
            "upstream",
            "sync",
            "snapshot",
            "import",
            "skipped",
        ],
    ),
    (
        "Storage",
        &[
            "usage",
            "gc",
            "backup",
            "bucket",
            "placement",
            "rebalance",
            "repair",
            "scrub",
        ],
    ),
    (
        "The cluster and this tool",
        &[
            "init",
            "member",
            "autopilot",
            "edge",
            "route",
            "leader",
            "recover",
            "upgrade",
            "certs",
            "completions",
            "man",
        ],
    ),
];

const EXAMPLES: [(&str, &str); 25] = [
    ("login", "https://registry.example.com --username ann"),
    ("repo list", "shop/"),
    ("tag list", "shop/api"),
    ("tag delete", "shop/api:pr-17 --dry-run"),
    ("tag restore", "shop/api:stable --revision 4711"),
    ("explain", "shop/api:stable --as robot:shop.ci"),
    ("release apply", "release.toml --strict"),
    ("release rewind", "'shop/*' --to '2h ago' --dry-run"),
    ("immutable add", "'shop/*' 'v*' --strict"),
    ("quota set", "'shop/*' 500GiB"),
    ("retention add", "'shop/*' 'pr-*' --keep-last 10 --dry-run"),
    (
        "scan set",
        "'shop/*' --every 24h --block high --exempt robot:shop.ci",
    ),
    ("scan wait", "shop/api:build-57"),
    (
        "signature set",
        "'prod/*' --key cosign.pub --require --exempt robot:signer --strict",
    ),
    ("get", "--mine > rules/registry.toml"),
    ("diff", "-f rules/ --prune"),
    ("apply", "-f rules/ --prune --strict"),
    ("robot add", "shop.ci --expires 90d"),
    ("grant add", "robot:shop.ci push 'shop/*'"),
    ("token create", "ann --role pull --repos 'shop/*'"),
    ("member add", "4=node4.example.com:5100"),
    ("imageset apply", "plant -f images.txt --wait"),
    ("mirror-config", "containerd --to /etc/containerd/certs.d"),
    ("route add", "10.4.0.0/16 --region asia"),
    ("backup create", "--to /var/backups/argosy"),
];

/// Adds to the declared commands what their declarations cannot say.
pub(crate) fn complete(program: Command) -> Command {
    let mut listing = String::new();
    for (task, names) in TASKS {
        let _ = writeln!(listing, "{task}:");
        for command in names.iter().flat_map(|name| program.find_subcommand(name)) {
            let about = command
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            let first = about.split(". ").next().unwrap_or_default();
            let _ = writeln!(
                listing,
                "  {:<15}{}",
                command.get_name(),
                first.split(": ").next().unwrap_or_default()
            );
        }
        listing.push('\n');
    }
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{listing}Global options:\n{{options}}{{after-help}}"
    );
    program
        .help_template(template)
        .mut_subcommands(|command| complete_at(command, ""))
}

fn complete_at(mut command: Command, parents: &str) -> Command {
    let path = format!("{parents}{}", command.get_name());
    if let Some((_, example)) = EXAMPLES.iter().find(|(name, _)| *name == path) {
        command = command.after_help(format!("Example:\n  clusterctl {path} {example}"));
    }
    review::with_flags(command, &path)
        .mut_subcommands(|inner| complete_at(inner, &format!("{path} ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_under_one_task() {
        let program = crate::program();
        let mut declared = Vec::from_iter(program.get_subcommands().map(Command::get_name));
        let mut grouped = TASKS.map(|(_, names)| names).concat();
        declared.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(declared, grouped);
    }

    #[test]
    fn the_examples_parse() {
        for (path, example) in EXAMPLES {
            let line = format!("clusterctl {path} {example}")
                .replace("2h ago", "2h")
                .replace('\'', "");
            let words = line.split(' ').take_while(|word| *word != ">");
            assert!(
                crate::program().try_get_matches_from(words).is_ok(),
                "{line}"
            );
        }
    }
}
