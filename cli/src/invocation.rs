//! How `clusterctl` was called: what is said when that cannot be understood, and what other commands for the same cluster
//! need of it.

use std::ffi::OsString;

use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

use crate::client::CommandError;
use crate::program::for_help;
use crate::review::Review;
use crate::{empty, guesses, output};

/// The flags that say which cluster is meant, and who asks.
const CLUSTER_FLAGS: [&str; 5] = ["endpoints", "secret_file", "identity", "socket", "server"];

/// Reads the command line. Where help or the version is asked for, it is printed and the program ends.
///
/// # Errors
/// What is wrong, in one line instead of clap's page, and where the page is.
pub(crate) fn read(program: &Command, words: &[OsString]) -> Result<ArgMatches, CommandError> {
    let program = &with_aliases(program.clone());
    let read = program.clone().try_get_matches_from(words);
    let matches = read.map_err(|error| {
        if !error.use_stderr() {
            // The user asked for help or the version. A second parse renders the shorter form of the help.
            let shorter = for_help(program.clone()).try_get_matches_from(words);
            shorter.err().unwrap_or(error).exit();
        }
        CommandError::Usage(explain(program, words, &error))
    })?;
    for warning in empty::check(program, &matches)? {
        output::remark("warning", &warning);
    }
    Ok(matches)
}

fn with_aliases(command: Command) -> Command {
    let command = match command.get_name() {
        "list" => command.alias("ls"),
        _ if command.get_all_aliases().any(|alias| alias == "list") => command.alias("ls"),
        "remove" | "delete" | "revoke" => command.alias("rm"),
        _ => command,
    };
    command.mut_subcommands(with_aliases)
}

fn explain(program: &Command, words: &[OsString], error: &clap::Error) -> String {
    // As far as it was typed.
    let (mut command, mut path) = (program, program.get_name().to_owned());
    let unknown = error
        .get(ContextKind::InvalidSubcommand)
        .map(ToString::to_string);
    let unknown = unknown.filter(|_| error.kind() == ErrorKind::InvalidSubcommand);
    let mut words = words.iter().skip(1);
    for word in words.by_ref() {
        if unknown.as_deref().is_some_and(|unknown| word == unknown) {
            break;
        } else if let Some(typed) = command.find_subcommand(word) {
            path = format!("{path} {}", typed.get_name());
            command = typed;
        }
    }
    let parents = path.split_once(' ').map_or("", |(_, parents)| parents);
    let rest = Vec::from_iter(words.map(|word| word.to_string_lossy().into_owned()));
    if let Some(word) = &unknown
        && let Some(advice) = guesses::advice(command, parents, word, &rest)
    {
        return output::printable(&format!("there is no command `{path} {word}`; {advice}"));
    }
    if error.kind() == ErrorKind::UnknownArgument
        && let Some(argument) = error.get(ContextKind::InvalidArg).map(ToString::to_string)
        && let Some(advice) = guesses::for_argument(parents, &argument)
    {
        let argument = input::without_password(&argument);
        return output::printable(&format!("unexpected argument '{argument}'; {advice}"));
    }
    let reason = match error.kind() {
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let known: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
            format!("a command is missing: {}", known.join(", "))
        }
        _ => in_one_line(&error.to_string()),
    };
    format!("{reason}; see {path} --help")
}

/// The first paragraph, and what may have been meant.
fn in_one_line(page: &str) -> String {
    let said = page.split("\n\n").next().unwrap_or_default();
    let said = said.trim_start_matches("error: ").split_whitespace();
    let said = said.collect::<Vec<_>>().join(" ");
    let mut tips = page
        .lines()
        .filter_map(|line| line.trim().strip_prefix("tip: "));
    match tips.find(|tip| tip.contains("similar")) {
        Some(tip) => format!("{said}, {tip}"),
        None => said,
    }
}

/// For a failed command about images: people paste names as docker knows them.
pub(crate) fn host_hint(words: &[OsString]) -> Option<String> {
    const COMMANDS: [&str; 8] = [
        "grant", "repo", "tag", "manifest", "scan", "usage", "can-i", "explain",
    ];
    let words = words.iter().filter_map(|word| word.to_str());
    let mut names = words.skip_while(|word| !COMMANDS.contains(word));
    let mut is_value = false;
    names.find_map(|word| {
        let is_name = !std::mem::replace(&mut is_value, word.starts_with('-'));
        let (host, rest) = word.split_once('/').filter(|_| is_name)?;
        let is_host = host.starts_with(char::is_alphanumeric) && host.contains(['.', ':']);
        let is_network = rest.parse::<u8>().is_ok();
        (is_host && !is_network && rest.starts_with(char::is_alphanumeric))
            .then(|| format!("if {host} is this registry, leave out the host: {rest}"))
    })
}

/// Returns the command line with `--yes`.
pub(crate) fn with_yes(words: &[OsString]) -> Vec<OsString> {
    let (mut line, end) = (words.to_vec(), words.iter().position(|word| word == "--"));
    line.insert(end.unwrap_or(words.len()), "--yes".into());
    line
}

/// Quotes a command line for a shell. Passwords in URLs are left out.
pub(crate) fn line(words: &[OsString]) -> String {
    let quoted =
        |word: &OsString| input::shell_word(&input::without_password(&word.to_string_lossy()));
    Vec::from_iter(words.iter().map(quoted)).join(" ")
}

/// Whether a flag was typed; otherwise its value is from a variable, or a default.
pub(crate) fn is_typed(matches: &ArgMatches, flag: &str) -> bool {
    matches.value_source(flag) == Some(ValueSource::CommandLine)
}

/// Returns the command that was typed, such as `member add`, and its arguments.
pub(crate) fn leaf(mut matches: &ArgMatches) -> (String, &ArgMatches) {
    let mut path = Vec::new();
    while let Some((name, inner)) = matches.subcommand() {
        path.push(name);
        matches = inner;
    }
    (path.join(" "), matches)
}

/// A way to print commands for the same cluster that can be typed as they are printed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Invocation {
    /// What was typed, each flag with a blank behind it. Variables hold for the next command, too.
    flags: String,
    /// Neither flag nor variable says where nodes are.
    pub(crate) has_default_endpoints: bool,
    /// Where the certificate comes from, if from a secret.
    pub(crate) secret_file: Option<std::path::PathBuf>,
    pub(crate) review: Review,
    /// True if a login is never enough for the command.
    pub(crate) needs_operator: bool,
}

impl Invocation {
    /// How this process was called.
    pub(crate) fn of(matches: &ArgMatches) -> Invocation {
        let mut flags = String::new();
        for flag in CLUSTER_FLAGS
            .into_iter()
            .filter(|flag| is_typed(matches, flag))
        {
            let values = matches.get_raw(flag).into_iter().flatten();
            let values: Vec<_> = values.map(|value| value.to_string_lossy()).collect();
            flags += &format!(
                "--{} {} ",
                flag.replace('_', "-"),
                input::shell_word(&values.join(","))
            );
        }
        Invocation {
            flags,
            secret_file: None,
            review: Review::of(matches),
            needs_operator: proto::operations::needs_operator(&leaf(matches).0),
            has_default_endpoints: matches.value_source("endpoints")
                == Some(ValueSource::DefaultValue),
        }
    }

    /// The whole command for these words.
    pub(crate) fn command(&self, words: &str) -> String {
        format!("clusterctl {}{words}", self.flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Arguments;

    fn typed(line: &str) -> Result<ArgMatches, CommandError> {
        let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        read(&crate::program(), &words)
    }

    #[test]
    fn half_a_command_is_answered_in_one_line() {
        for (line, words, command) in [
            (
                "clusterctl",
                "a command is missing: login, logout",
                "clusterctl",
            ),
            ("clusterctl member", "token, list, add", "clusterctl member"),
            (
                "clusterctl member add",
                "<ID=HOST:PORT>",
                "clusterctl member add",
            ),
            (
                "clusterctl member add 4",
                "expected ID=HOST:PORT",
                "clusterctl member add",
            ),
            ("clusterctl statsu", "'status'", "clusterctl"),
            ("clusterctl status --wach", "'--watch'", "clusterctl status"),
            (
                "clusterctl --output xml status",
                "table, json",
                "clusterctl status",
            ),
            (
                "clusterctl member drain 0",
                "'0'",
                "clusterctl member drain",
            ),
            (
                "clusterctl member add 4=a:1 --timeout 9999999999999",
                "not in 1..=2592000",
                "clusterctl member add",
            ),
        ] {
            let error = typed(line).expect_err(line);
            let (said, code) = (error.to_string(), error.exit_code());
            assert!(said.contains(words), "{line}: {said}");
            assert!(
                said.ends_with(&format!("; see {command} --help")),
                "{line}: {said}"
            );
            assert_eq!((said.lines().count(), code), (1, 2), "{line}: {said}");
        }
    }

    #[test]
    fn data_is_not_kept_for_six_minutes_by_mistake() {
        for command in [
            "audit retention --max-age",
            "upstream add hub https://hub.test --max-idle",
        ] {
            let error = typed(&format!("clusterctl {command} 6m")).expect_err(command);
            assert!(
                error.to_string().contains("write 6months or 6min"),
                "{error}"
            );
            for period in ["6min", "6months", "1h30m"] {
                typed(&format!("clusterctl {command} {period}")).expect(period);
            }
        }
    }

    #[test]
    fn a_likely_guess_gets_the_right_command() {
        for (line, advice) in [
            ("clusterctl team add shop", "grant add user:NAME owner"),
            ("clusterctl promote a:1 b:1", "tag copy SOURCE TARGET"),
            ("clusterctl repo rename a b", "tag copy"),
            ("clusterctl search api", "clusterctl find TEXT"),
            (
                "clusterctl quota add shop/* 1GiB",
                "`clusterctl quota set 'shop/*' 1GiB`",
            ),
            ("clusterctl user create ann", "`clusterctl user add ann`"),
        ] {
            let error = typed(line).expect_err(line);
            assert!(error.to_string().contains(advice), "{line}: {error}");
            assert_eq!(error.exit_code(), 2);
        }
    }

    #[test]
    fn short_forms_mean_the_long_ones() {
        use clap::FromArgMatches as _;
        with_aliases(crate::program()).debug_assert();
        let parsed = |line| {
            format!(
                "{:?}",
                Arguments::from_arg_matches(&typed(line).unwrap()).unwrap()
            )
        };
        for (short, long) in [
            (
                "clusterctl member ls -o json",
                "clusterctl member list --output json",
            ),
            ("clusterctl tag rm a:b", "clusterctl tag delete a:b"),
            ("clusterctl quota rm a", "clusterctl quota remove a"),
        ] {
            assert_eq!(parsed(short), parsed(long));
        }
    }

    #[test]
    fn printed_commands_are_for_the_same_cluster() {
        let line = "clusterctl status --endpoints a:1,b:2 --secret-file it's";
        let invocation = Invocation::of(&typed(line).expect(line));
        assert_eq!(
            invocation.command("member list"),
            r"clusterctl --endpoints a:1,b:2 --secret-file 'it'\''s' member list"
        );
        assert!(!invocation.has_default_endpoints);
    }

    #[test]
    fn a_name_with_a_host_gets_a_hint() {
        let hint = |line: &str| host_hint(&Vec::from_iter(line.split(' ').map(OsString::from)));
        let given = hint("clusterctl tag list a.test:5000/shop/api").unwrap();
        assert!(given.ends_with("leave out the host: shop/api"), "{given}");
        for line in [
            "clusterctl tag list shop/api:v1.2",
            "clusterctl tag list a --secret-file a.b/c",
            "clusterctl import a.b/c",
            "clusterctl route explain 10.0.0.0/8",
        ] {
            assert_eq!(hint(line), None, "{line}");
        }
    }
}
