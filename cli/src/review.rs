//! The options `--dry-run`, `--strict` and `--plan`. Every command that deletes content, moves a tag or changes a rule
//! accepts them.

use clap::builder::NonEmptyStringValueParser;
use clap::{Arg, ArgAction, ArgMatches, Command};
use proto::operations::Operation;

/// Returns true if the command at `path` supports plans. Such a command must make its change through `plan::submit`.
fn has_plan(path: &str) -> bool {
    Operation::of_command(path).is_some_and(Operation::has_plan)
}

/// The values of `--dry-run`, `--strict` and `--plan`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Review {
    pub(crate) dry_run: bool,
    pub(crate) strict: bool,
    /// The ID that the change's plan must have. If it is empty, any plan is accepted.
    pub(crate) plan_id: String,
}

impl Review {
    /// Reads the options from the command line. Returns the defaults if the command does not support plans.
    pub(crate) fn of(mut matches: &ArgMatches) -> Review {
        let mut path = Vec::new();
        while let Some((name, inner)) = matches.subcommand() {
            path.push(name);
            matches = inner;
        }
        if !has_plan(&path.join(" ")) {
            return Review::default();
        }
        Review {
            dry_run: matches.get_flag("dry_run"),
            strict: matches.get_flag("strict"),
            plan_id: matches.get_one("plan_id").cloned().unwrap_or_default(),
        }
    }
}

/// Adds `--dry-run`, `--strict` and `--plan` to the command at `path`, if it supports plans.
pub(crate) fn with_flags(command: Command, path: &str) -> Command {
    if !has_plan(path) {
        return command;
    }
    let flag = |id: &'static str, long: &'static str, help: &'static str| {
        Arg::new(id)
            .long(long)
            .help(help)
            .help_heading("Plan options")
    };
    command.args([
        flag(
            "dry_run",
            "dry-run",
            "Show what would change (the plan), and change nothing",
        )
        .action(ArgAction::SetTrue),
        flag(
            "strict",
            "strict",
            "Fail, and change nothing, if the plan has a warning",
        )
        .action(ArgAction::SetTrue),
        flag(
            "plan_id",
            "plan",
            "Fail, and change nothing, unless the plan has this ID from a dry run",
        )
        .value_name("ID")
        .value_parser(NonEmptyStringValueParser::new()),
    ])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proto::operations::{LOCAL_COMMANDS, OPERATIONS};

    use super::*;

    fn collect_leaves(parent: &Command, prefix: &str, leaves: &mut BTreeSet<String>) {
        for command in parent.get_subcommands() {
            let path = format!("{prefix}{}", command.get_name());
            if command.has_subcommands() {
                collect_leaves(command, &format!("{path} "), leaves);
            } else {
                leaves.insert(path);
            }
        }
    }

    #[test]
    fn the_table_of_operations_has_every_command_once() {
        let mut unlisted = BTreeSet::new();
        collect_leaves(&crate::program(), "", &mut unlisted);
        let listed = OPERATIONS.iter().flat_map(|one| one.commands);
        for path in listed.chain(LOCAL_COMMANDS) {
            let is_known = unlisted.remove(*path);
            assert!(is_known, "{path} does not exist, or is listed twice");
        }
        assert!(unlisted.is_empty(), "not in the table: {unlisted:?}");
    }
}
