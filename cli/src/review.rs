//! The options `--dry-run`, `--strict`, `--plan` and `--yes`, which every command accepts that deletes content, moves a
//! tag or changes a rule, and the option `--unset` of the commands that keep the options they are not given.

use std::collections::BTreeMap;

use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser, TypedValueParser as _};
use clap::{Arg, ArgAction, ArgMatches, Command};
use proto::operations::Operation;

use crate::invocation::{is_typed, leaf};

/// The commands that apply a file. They replace whole resources, so they tell the node of no options.
const WITH_FILES: [&str; 1] = ["apply"];

/// The commands that keep the options they are not given, each with the options that `--unset` can clear.
#[rustfmt::skip]
const CLEARABLE: [(&str, &[&str]); 10] = [
    ("imageset apply", &["platform", "region"]),
    ("retention add", &["keep-last", "pushed-within", "pulled-within", "keep-tags"]),
    ("robot add", &["description", "jwks-file", "team"]),
    ("route add", &["clients-trust-ca"]),
    ("scan set", &["every", "block", "allow", "ignore-unfixed", "exempt"]),
    ("signature set", &["require", "exempt"]),
    ("snapshot trust add", &["repos"]),
    ("sync add", &[
        "tags", "platform", "strip-prefix", "prefix", "every", "no-events", "follow", "prune", "max-rate", "overwrite",
        "no-overwrite", "ignore-residency", "username", "credential-helper", "ca-file", "proxy",
    ]),
    ("upstream add", &[
        "default", "namespace", "ttl", "max-size", "max-idle", "username", "credential-helper", "ca-file", "proxy",
    ]),
    ("webhook add", &["format", "action", "repos", "header", "ca-file", "max-backlog"]),
];

/// Returns true if the command at `path` supports plans. Such a command must make its change through `plan::submit`.
fn has_plan(path: &str) -> bool {
    Operation::of_command(path).is_some_and(Operation::has_plan)
}

/// The conditions under which the node may make a command's change.
#[derive(Clone, Debug, Default)]
pub(crate) struct Review {
    pub(crate) dry_run: bool,
    pub(crate) strict: bool,
    /// The ID that the change's plan must have. If it is empty, any plan is accepted.
    pub(crate) plan_id: String,
    /// True if the user accepts the harms of the plan, and is not asked for confirmation.
    pub(crate) yes: bool,
    /// The IDs of the arguments that the user gave or cleared. The node keeps a resource's other options.
    pub(crate) given_options: Vec<String>,
}

impl Review {
    /// Reads the options from the command line. Returns the defaults if the command does not support plans.
    pub(crate) fn of(matches: &ArgMatches) -> Review {
        let (path, matches) = leaf(matches);
        if !has_plan(&path) {
            return Review::default();
        }
        let ids = matches.ids().map(clap::Id::as_str);
        let mut given = Vec::from_iter(ids.filter(|id| is_typed(matches, id)).map(str::to_owned));
        given.extend(
            matches
                .try_get_many::<String>("unset")
                .into_iter()
                .flatten()
                .flatten()
                .cloned(),
        );
        if given.iter().any(|id| id == "no_require") {
            given.push("required".to_owned());
        }
        given.retain(|_| !WITH_FILES.contains(&path.as_str()));
        Review {
            dry_run: matches.get_flag("dry_run"),
            strict: matches.get_flag("strict"),
            plan_id: matches.get_one("plan_id").cloned().unwrap_or_default(),
            yes: matches.get_flag("yes"),
            given_options: given,
        }
    }
}

/// Returns the option `--unset` for the given options of a command. Its values are the IDs of the arguments.
fn unset(command: &Command, options: &'static [&'static str]) -> Arg {
    let ids = BTreeMap::from_iter(command.get_arguments().filter_map(|argument| {
        Some((
            argument.get_long()?.to_owned(),
            argument.get_id().to_string(),
        ))
    }));
    let id_of = move |option: String| ids.get(&option).cloned().unwrap_or(option);
    Arg::new("unset")
        .long("unset")
        .value_name("OPTION")
        .value_delimiter(',')
        .action(ArgAction::Append)
        .value_parser(PossibleValuesParser::new(options).map(id_of))
        .help("Return an option to its default. Any other option that you omit keeps its value")
}

/// Adds the plan options and `--unset` to the command at `path`, if it supports them.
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
    let clearable = CLEARABLE.iter().find(|(name, _)| *name == path);
    let unset = clearable.map(|(_, options)| unset(&command, options));
    command.args(unset).args([ flag(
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
flag("yes", "yes", "Do not ask, and go ahead even if the plan shows harm, such as pulls that will be refused").short('y').action(ArgAction::SetTrue),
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
