//! `--dry-run`, `--strict` and `--plan`, which every command that deletes, moves a tag or changes a rule takes.

use clap::builder::NonEmptyStringValueParser;
use clap::{Arg, ArgAction, ArgMatches, Command};

/// Each must make its change through `plan::submit`.
const COMMANDS: &[&str] = &[
    "apply",
    "auth password-policy",
    "grant add",
    "grant remove",
    "group add",
    "group remove",
    "imageset apply",
    "imageset remove",
    "immutable add",
    "immutable remove",
    "manifest delete",
    "manifest restore",
    "quota remove",
    "quota set",
    "release apply",
    "release rewind",
    "release rollback",
    "repo delete",
    "retention add",
    "retention remove",
    "retention run",
    "robot add",
    "robot disable",
    "robot enable",
    "robot remove",
    "route add",
    "route remove",
    "scan remove",
    "scan set",
    "signature remove",
    "signature set",
    "snapshot trust add",
    "snapshot trust remove",
    "sync add",
    "sync remove",
    "tag delete",
    "tag restore",
    "token revoke",
    "upstream add",
    "upstream remove",
    "user disable",
    "user enable",
    "user remove",
    "user unbind",
    "user unlock",
    "webhook add",
    "webhook allow",
    "webhook disallow",
    "webhook remove",
];

/// The values of the flags.
#[derive(Clone, Debug, Default)]
pub(crate) struct Review {
    pub(crate) dry_run: bool,
    pub(crate) strict: bool,
    /// Empty: any.
    pub(crate) plan_id: String,
}

impl Review {
    /// The default for a command without the flags.
    pub(crate) fn of(mut matches: &ArgMatches) -> Review {
        let mut path = Vec::new();
        while let Some((name, inner)) = matches.subcommand() {
            path.push(name);
            matches = inner;
        }
        if !COMMANDS.contains(&path.join(" ").as_str()) {
            return Review::default();
        }
        Review {
            dry_run: matches.get_flag("dry_run"),
            strict: matches.get_flag("strict"),
            plan_id: matches.get_one("plan_id").cloned().unwrap_or_default(),
        }
    }
}

/// Adds the flags to the command at `path`, if it has a plan.
pub(crate) fn with_flags(command: Command, path: &str) -> Command {
    if !COMMANDS.contains(&path) {
        return command;
    }
    let flag = |id: &'static str, long: &'static str, help: &'static str| {
        Arg::new(id)
            .long(long)
            .help(help)
            .help_heading("Plan options")
    };
    command.args([
        flag("dry_run", "dry-run", "Show the plan, and change nothing").action(ArgAction::SetTrue),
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
