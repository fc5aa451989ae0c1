//! Adds the parts of clusterctl's command tree that clap cannot derive: the grouping of commands by task, the examples,
//! and the options `--dry-run`, `--strict` and `--plan`.

use std::fmt::Write as _;

use clap::Command;
use proto::operations::needs_operator;

use crate::{examples, review};

/// The headings of the main help page. Every top-level command is listed under exactly one heading.
const TASKS: [(&str, &[&str]); 8] = [
    ("Log in", &["login", "logout", "whoami"]),
    (
        "Images",
        &["find", "repo", "tag", "manifest", "explain", "release"],
    ),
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
            "config",
            "maintenance",
            "certs",
            "completions",
            "man",
        ],
    ),
];

const NEEDS_OPERATOR_LINE: &str =
    "This command needs an operator's credentials; a login is not enough.";
const GLOBAL_OPTIONS_LINE: &str = "Global options such as --endpoints, --server and --output also apply; see `clusterctl --help`.";

/// Groups the top-level commands by task, and adds to each subcommand its example, its plan options and whether it needs
/// an operator.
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
    let example = examples::of(&path).map(|example| format!("Example:\n  {example}"));
    let access = needs_operator(&path).then(|| NEEDS_OPERATOR_LINE.to_owned());
    let paragraphs = Vec::from_iter(example.into_iter().chain(access));
    if !paragraphs.is_empty() {
        command = command.after_help(paragraphs.join("\n\n"));
    }
    review::with_flags(command, &path)
        .mut_subcommands(|inner| complete_at(inner, &format!("{path} ")))
}

/// Hides the global options in the help of every subcommand, and adds a line that refers to the main help instead.
/// Completions and man pages are generated from the unmodified `Command`, so that they still list those options.
pub(crate) fn for_help(program: Command) -> Command {
    // Give each subcommand a hidden copy of every global option. clap uses that copy instead of the original, and also
    // passes it on to nested subcommands.
    let globals = program
        .get_arguments()
        .filter(|option| option.is_global_set());
    let hidden = Vec::from_iter(globals.map(|option| option.clone().hide(true)));
    program.mut_subcommands(|command| mention_global_options(command.args(&hidden)))
}

fn mention_global_options(command: Command) -> Command {
    let footer = match command.get_after_help() {
        Some(example) => format!("{example}\n\n{GLOBAL_OPTIONS_LINE}"),
        None => GLOBAL_OPTIONS_LINE.to_owned(),
    };
    command
        .after_help(footer)
        .mut_subcommands(mention_global_options)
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

    fn help_of(command: &str) -> String {
        let line = format!("clusterctl {command} --help");
        let parsed = for_help(crate::program()).try_get_matches_from(line.split_whitespace());
        parsed.unwrap_err().to_string()
    }

    #[test]
    fn help_says_which_commands_need_an_operator() {
        for (command, is_needed) in [
            ("member add", true),
            ("backup schedule set", true),
            ("certs status", true),
            ("member list", false),
            ("backup schedule status", false),
            ("snapshot keygen", false),
        ] {
            let help = help_of(command);
            assert_eq!(help.contains(NEEDS_OPERATOR_LINE), is_needed, "{help}");
        }
    }

    #[test]
    fn only_the_main_help_page_describes_the_global_options() {
        assert!(help_of("").contains("--identity <FILE>"));
        for command in [
            "health",
            "member",
            "member add -o json",
            "backup schedule set",
        ] {
            let help = help_of(command);
            assert!(!help.contains("--identity"), "{help}");
            assert_eq!(help.matches("Global options").count(), 1, "{help}");
        }
        assert!(help_of("member add").contains("Example:"));
    }
}
