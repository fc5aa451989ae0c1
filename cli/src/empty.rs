//! Rejects empty command-line values. An unset shell variable expands to an empty string, which must not be mistaken
//! for an omitted argument.

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

use crate::client::CommandError;
use crate::review::Review;

/// A list of commands, each with the clap IDs of some of its arguments.
type Arguments = &'static [(&'static str, &'static [&'static str])];

/// The arguments that may be empty: free text, and options whose help defines what an empty value means.
const ACCEPTED: Arguments = &[
    ("autopilot enable", &["leader_region"]),
    ("backup restore", &["check_for"]),
    ("backup verify", &["resume_after"]),
    ("gc pause", &["reason"]),
    ("maintenance on", &["message"]),
    ("repo describe", &["description"]),
    ("robot add", &["description"]),
    ("token create", &["description"]),
];

/// The arguments for which an empty value only causes a warning, unless `--strict` is given. These are list filters and
/// optional settings that do not select what a command changes. Scripts may leave them empty on purpose.
const WARNED: Arguments = &[
    ("", &["endpoints"]),
    ("audit list", &["principal", "action", "target"]),
    ("events", &["action", "target"]),
    ("imageset status", &["name"]),
    ("login", &["username"]),
    ("manifest list-deleted", &["repository"]),
    ("repo list", &["search"]),
    (
        "sync add",
        &["strip_prefix", "prefix", "credential_helper", "proxy"],
    ),
    ("sync status", &["name"]),
    ("tag list", &["search"]),
    ("upstream add", &["credential_helper", "proxy"]),
];

fn lists(arguments: Arguments, path: &str, id: &str) -> bool {
    arguments
        .iter()
        .any(|(command, ids)| *command == path && ids.contains(&id))
}

/// Fails if a command-line value or list item is empty or blank. Arguments in `ACCEPTED` are not checked. For arguments
/// in `WARNED`, returns warnings instead of failing, unless `--strict` is given.
pub(crate) fn check(program: &Command, matches: &ArgMatches) -> Result<Vec<String>, CommandError> {
    let is_strict = Review::of(matches).strict;
    let mut warnings = Vec::new();
    let mut names = Vec::new();
    let mut level = Some((program, matches));
    while let Some((command, matches)) = level {
        let path = names.join(" ");
        for argument in command.get_arguments() {
            let id = argument.get_id().as_str();
            if !has_empty(matches, id) || lists(ACCEPTED, &path, id) {
                continue;
            }
            let name = argument
                .get_long()
                .map_or_else(|| id.to_uppercase(), |long| format!("--{long}"));
            let problem = format!("{name} has an empty value");
            if is_strict || !lists(WARNED, &path, id) {
                return Err(CommandError::Usage(format!(
                    "{problem}; is a variable unset?"
                )));
            }
            warnings.push(format!("{problem}, which is ignored"));
        }
        level = matches.subcommand().and_then(|(name, inner)| {
            names.push(name);
            Some((command.find_subcommand(name)?, inner))
        });
    }
    Ok(warnings)
}

fn has_empty(matches: &ArgMatches, id: &str) -> bool {
    let mut values = matches.get_raw(id).into_iter().flatten();
    matches.value_source(id) == Some(ValueSource::CommandLine)
        && values.any(|value| value.to_string_lossy().trim().is_empty())
}

#[cfg(test)]
mod tests {
    use clap::Arg;
    use clap::builder::ValueParser;

    use super::*;

    fn checked(program: &Command, words: &[&str]) -> Result<Vec<String>, CommandError> {
        let words = ["clusterctl"].iter().chain(words);
        check(program, &program.clone().get_matches_from(words))
    }

    /// Every argument as an optional flag that takes any text, so that it can be typed alone.
    fn loosened(command: &Command) -> Command {
        let arguments = command.get_arguments().map(|argument| {
            let id = argument.get_id();
            let flag = Arg::new(id).long(id.to_string().leak() as &str);
            if argument.get_action().takes_values() {
                flag.value_parser(ValueParser::string())
            } else {
                flag.action(argument.get_action().clone())
            }
        });
        Command::new(command.get_name().to_owned().leak() as &str)
            .args(arguments)
            .subcommands(command.get_subcommands().map(loosened))
    }

    /// Returns how many arguments are accepted or only warned of.
    fn check_below(program: &Command, command: &Command, path: &[&str]) -> usize {
        let mut passed = 0;
        let arguments = command.get_arguments();
        for argument in arguments.filter(|one| one.get_action().takes_values()) {
            let id = argument.get_id().as_str();
            let flag = format!("--{id}=");
            let outcome = checked(program, &[path, &[&flag]].concat());
            let wanted = [ACCEPTED, WARNED]
                .iter()
                .position(|listed| lists(listed, &path.join(" "), id));
            let warnings = outcome.ok().map(|warnings| warnings.len());
            assert_eq!(warnings, wanted, "{path:?} {id}");
            passed += usize::from(wanted.is_some());
        }
        for inner in command.get_subcommands() {
            passed += check_below(program, inner, &[path, &[inner.get_name()]].concat());
        }
        passed
    }

    #[test]
    fn every_argument_refuses_an_empty_value_unless_it_is_listed() {
        let program = loosened(&crate::program());
        let listed = ACCEPTED.iter().chain(WARNED).map(|(_, ids)| ids.len());
        assert_eq!(check_below(&program, &program, &[]), listed.sum::<usize>());
    }

    #[test]
    fn positionals_list_items_and_global_flags_are_checked() {
        let program = crate::program();
        for (line, name) in [
            ("retention|add|shop/*||--keep-last|1", "TAGS"),
            ("retention|run| ", "REPOSITORIES"),
            ("retention|add|shop/*|--keep-tags|v*,", "--keep-tags"),
            ("webhook|add|a|http://a.test|--repos|", "--repos"),
            ("release|rollback|r1|--team=", "--team"),
            ("repo|delete|shop/web|--server|", "--server"),
            ("upstream|add|a|http://a.test|--proxy=|--strict", "--proxy"),
        ] {
            let error = checked(&program, &Vec::from_iter(line.split('|'))).unwrap_err();
            assert!(error.to_string().starts_with(name), "{line}: {error}");
        }
        let omitted = checked(&program, &["upstream", "add", "a", "http://a.test"]);
        assert!(omitted.unwrap().is_empty());
    }
}
