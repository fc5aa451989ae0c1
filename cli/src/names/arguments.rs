//! Lists the arguments that take an image, a principal or a duration. `tests/e2e/changes/test_grammar.py` tries every
//! spelling in each of these arguments. That test fails if it finds an argument that it does not know.

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use proto::admin::NameKind::{Actor, Image, Pattern, Repository, Subject, Tag, Target};
use proto::admin::{NameKind, ReadNameRequest};

use self::Grammar::{Account, Deleted, Name};

/// The kind of value that an argument takes, which determines how the value is normalized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Grammar {
    /// The name of an image, a repository or a principal. A node converts the name to its canonical form.
    Name(NameKind),
    /// A name that selects what the command deletes. For safety, the name is used as typed, and its normalized form is
    /// only printed as a suggestion.
    Deleted(NameKind),
    /// The name of an account of the given kind, such as `user`. The value may have that kind as a prefix, as in
    /// `user:ann`.
    Account(&'static str),
    /// A tag or a search for tags, in the repository that another argument names.
    Tag,
    Duration,
    /// Any other value that filters the output of a listing.
    Filter,
}

/// Each entry is a command or a group of commands, the clap ID of an argument, and its grammar. The first match applies.
#[rustfmt::skip]
const GRAMMARS: &[(&str, &str, Grammar)] = &[
    ("audit list", "principal", Name(Actor)),
    ("audit list", "target", Name(Target)),
    ("auth can-i", "groups", Account("group")),
    ("auth can-i", "repository", Name(Repository)),
    ("auth can-i", "subject", Name(Subject)),
    ("edge warm", "image", Name(Pattern)),
    ("events", "target", Name(Repository)),
    ("explain", "image", Name(Image)),
    ("explain", "principal", Name(Subject)),
    ("grant add", "repositories", Name(Pattern)),
    ("grant add", "subject", Name(Subject)),
    ("grant list", "subject", Name(NameKind::SubjectOrRepository)),
    ("grant remove", "repositories", Deleted(Pattern)),
    ("grant remove", "subject", Name(Subject)),
    ("group", "group", Account("group")),
    ("immutable add", "repositories", Name(Tag)),
    ("immutable remove", "repositories", Deleted(Tag)),
    ("manifest delete", "repository", Deleted(Pattern)),
    ("manifest list", "repository", Name(Repository)),
    ("manifest list-deleted", "repository", Name(Repository)),
    ("manifest restore", "repository", Name(Pattern)),
    ("manifest", "image", Name(Pattern)),
    ("placement explain", "what", Name(Repository)),
    ("quota remove", "repositories", Deleted(Pattern)),
    ("quota set", "repositories", Name(Pattern)),
    ("release rewind", "repositories", Deleted(Pattern)),
    ("repo delete", "repository", Deleted(Repository)),
    ("repo list", "search", Name(Repository)),
    ("repo readme", "repository", Name(Pattern)),
    ("repo", "repository", Name(Repository)),
    ("requests", "principal", Name(Actor)),
    ("requests", "repository", Name(Repository)),
    ("retention", "repositories", Deleted(Tag)),
    ("robot add", "team", Name(Pattern)),
    ("robot", "name", Account("robot")),
    ("scan remove", "repositories", Deleted(Pattern)),
    ("scan set", "exempt", Name(Subject)),
    ("scan set", "repositories", Name(Pattern)),
    ("scan summary", "search", Name(Repository)),
    ("scan", "image", Name(Image)),
    ("signature remove", "repositories", Deleted(Pattern)),
    ("signature set", "exempt", Name(Subject)),
    ("signature set", "repositories", Name(Pattern)),
    ("signature verify", "image", Name(Image)),
    ("snapshot export", "repos", Name(Pattern)),
    ("tag copy", "source", Name(Image)),
    ("tag delete", "repository", Deleted(Tag)),
    ("tag diff", "source", Name(Image)),
    ("tag list", "search", Grammar::Tag),
    ("tag", "repository", Name(Tag)),
    ("tag", "tag", Grammar::Tag),
    ("token create", "owner", Name(Subject)),
    ("token create", "repositories", Name(Pattern)),
    ("usage", "pattern", Name(Repository)),
    ("user", "name", Account("user")),
    ("webhook add", "repositories", Name(Pattern)),
];

/// One value on the command line.
pub(super) struct Argument {
    pub(super) id: String,
    /// The argument's flag, or `None` if the argument is positional.
    flag: Option<String>,
    pub(super) grammar: Grammar,
    pub(super) text: String,
    /// True if a "you may mean" suggestion has already been printed for this argument.
    pub(super) has_suggestion: bool,
}

impl Argument {
    pub(super) fn request(&self, kind: NameKind, suggests: bool) -> ReadNameRequest {
        ReadNameRequest {
            text: self.text.clone(),
            kind: kind.into(),
            deletes: matches!(self.grammar, Deleted(_)),
            host: String::new(),
            suggests,
        }
    }

    /// Returns the argument as it would be typed.
    pub(super) fn shown(&self) -> String {
        let value = input::shell_word(&self.text);
        match &self.flag {
            Some(flag) => format!("--{flag} {value}"),
            None => value,
        }
    }
}

fn grammar_of(path: &[String], argument: &Arg) -> Grammar {
    let value_names = argument.get_value_names().unwrap_or_default();
    let is_duration = |name: &str| ["DURATION", "SECONDS", "TIME"].contains(&name);
    // These commands reject the ambiguous unit M (minutes or months), so they need no note on how it is interpreted.
    let is_period = matches!(path[0].as_str(), "retention" | "release");
    if !is_period && value_names.iter().any(|name| is_duration(name)) {
        return Grammar::Duration;
    }
    let found = GRAMMARS.iter().find(|(command, id, _)| {
        (*command == path.join(" ") || *command == path[0]) && argument.get_id() == id
    });
    found.map_or(Grammar::Filter, |(.., grammar)| *grammar)
}

/// Returns the subcommand's path, such as `["tag", "list"]`, and the values that the user typed for that subcommand's
/// own arguments.
pub(super) fn typed(program: &Command, matches: &ArgMatches) -> (Vec<String>, Vec<Argument>) {
    let (mut path, mut command, mut matches) = (Vec::new(), program, matches);
    while let Some((name, inner)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand(name)
    {
        path.push(name.to_owned());
        (command, matches) = (subcommand, inner);
    }
    let mut arguments = Vec::new();
    for argument in command.get_arguments().filter(|_| !path.is_empty()) {
        let id = argument.get_id().as_str();
        let is_typed = matches.value_source(id) == Some(ValueSource::CommandLine);
        if !is_typed || !argument.get_action().takes_values() || ["limit", "sort"].contains(&id) {
            continue;
        }
        let values = matches.get_raw(id).into_iter().flatten();
        let values = values.filter_map(|value| value.to_str());
        arguments.extend(values.filter(|text| !text.is_empty()).map(|text| Argument {
            id: id.to_owned(),
            flag: argument.get_long().map(str::to_owned),
            grammar: grammar_of(&path, argument),
            text: text.to_owned(),
            has_suggestion: false,
        }));
    }
    (path, arguments)
}

/// Removes the prefix `KIND:` from an account name. For example, if `kind` is `user`, `user:ann` becomes `ann`.
pub(super) fn without_kind(kind: &str, text: &str) -> String {
    match text.split_once(':') {
        // Keep the prefix if another colon follows it, because a group's name may itself contain a colon.
        Some((prefix, name)) if prefix.eq_ignore_ascii_case(kind) && !name.contains(':') => {
            name.to_owned()
        }
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::any::TypeId;

    use super::*;

    #[test]
    fn every_listed_argument_exists_and_takes_text() {
        let program = crate::program();
        for (path, id, _) in GRAMMARS {
            let find = |command, name| Command::find_subcommand(command, name).unwrap();
            let command = path.split(' ').fold(&program, find);
            let commands = command.get_subcommands().chain([command]);
            let arguments = commands.flat_map(Command::get_arguments);
            let found = Vec::from_iter(arguments.filter(|argument| argument.get_id() == id));
            assert!(!found.is_empty(), "{path} {id}");
            for argument in found {
                let parser = argument.get_value_parser();
                assert!(parser.type_id() == TypeId::of::<String>(), "{path} {id}");
            }
        }
    }
}
