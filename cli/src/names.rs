//! Normalizes the image names, principals and durations on the command line, so that every command accepts their common
//! spellings. If a search finds nothing, this module also prints what was searched for.
//!
//! A node converts the images and principals, because their meaning depends on the cluster's names and on the caller's
//! rights. The command line is then parsed again with the converted values, so the commands see only the canonical
//! forms.

mod arguments;

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::{ArgMatches, Command};
use oci::{Digest, TypedImage};
use proto::admin::{NameKind, NameReading, ReadNameRequest};

use self::arguments::{Argument, Grammar};
use crate::client::{self, CommandError, Endpoints};
use crate::{invocation, output};

/// The image names, principals and durations that the user typed on one command line.
pub(crate) struct Names {
    /// The words of the command, such as `tag` and `list`.
    path: Vec<String>,
    arguments: Vec<Argument>,
}

/// Returns true if `text` must be sent to a node to be normalized. A name in canonical form needs no request.
fn needs_node(kind: NameKind, text: &str) -> bool {
    let image = TypedImage::parse(text);
    let (has_tag, has_digest) = (image.tag.is_some(), image.digest.is_some());
    let is_unusual = image.host.is_some()
        || image.to_string() != text
        || (has_tag && has_digest)
        || image
            .digest
            .is_some_and(|digest| Digest::parse(&digest).is_err());
    match kind {
        NameKind::Subject => !text.contains(':'),
        NameKind::SubjectOrRepository => true,
        NameKind::Actor => !text.contains(':') || text.to_lowercase().starts_with("group:"),
        NameKind::Image => is_unusual || !(has_tag || has_digest),
        NameKind::Repository => is_unusual || has_tag || has_digest,
        NameKind::Pattern | NameKind::Tag | NameKind::Target => is_unusual,
    }
}

/// Asks a node to normalize a name. Returns `None` if the request fails, for example because the node is older than
/// 0.6.0. The command then uses the name as it was typed, and reports any error of its own.
pub(crate) async fn read(endpoints: &Endpoints, request: ReadNameRequest) -> Option<NameReading> {
    let request = ReadNameRequest {
        host: endpoints.registry_host().to_owned(),
        ..request
    };
    let mut content = client::content(endpoints).await.ok()?;
    let reply = content.read_name(client::request(request)).await;
    reply.ok().map(tonic::Response::into_inner)
}

impl Names {
    pub(crate) fn of(program: &Command, matches: &ArgMatches) -> Names {
        let (path, arguments) = arguments::typed(program, matches);
        Names { path, arguments }
    }

    /// Returns the words of the command, such as `tag list`.
    pub(crate) fn command(&self) -> String {
        self.path.join(" ")
    }

    /// Normalizes the names, and prints notes on how they were interpreted. Returns the command line with the
    /// normalized values, or `None` if no value has changed.
    pub(crate) async fn convert(
        &mut self,
        (program, words): (Command, &[OsString]),
        endpoints: impl Fn() -> Result<Endpoints, CommandError>,
    ) -> Result<Option<ArgMatches>, CommandError> {
        let mut changes = BTreeMap::<String, BTreeMap<String, String>>::new();
        for argument in &mut self.arguments {
            let converted = match argument.grammar {
                Grammar::Duration => {
                    let note = input::duration_note(&argument.text);
                    note.iter().for_each(|note| output::remark("note", note));
                    continue;
                }
                Grammar::Account(kind) => arguments::without_kind(kind, &argument.text),
                Grammar::Name(kind) | Grammar::Deleted(kind)
                    if needs_node(kind, &argument.text) =>
                {
                    let Some(reading) = read(&endpoints()?, argument.request(kind, false)).await
                    else {
                        continue;
                    };
                    refuse_widening(argument, &reading)?;
                    report(argument, reading)
                }
                _ => continue,
            };
            if converted != argument.text {
                let typed = std::mem::replace(&mut argument.text, converted.clone());
                let values = changes.entry(argument.id.clone()).or_default();
                values.insert(typed, converted);
            }
        }
        if changes.is_empty() {
            return Ok(None);
        }
        invocation::read(&substituting(program, &self.path, &changes), words).map(Some)
    }

    /// Prints the filters of a search that found nothing, because the cause may be a name that was misinterpreted.
    pub(crate) fn note_empty_answer(&self) {
        let filters = Vec::from_iter(self.arguments.iter().map(Argument::shown));
        let is_search = self.path.last().is_some_and(|verb| {
            verb.starts_with("list")
                || ["find", "history", "requests", "events", "usage"].contains(&&**verb)
        });
        if is_search && !filters.is_empty() {
            let (command, filters) = (self.path.join(" "), filters.join(", "));
            output::remark("note", &format!("`{command}` found nothing for {filters}"));
        }
    }

    /// Suggests an existing name for each name that matches nothing.
    pub(crate) async fn suggest(&self, endpoints: &Endpoints) {
        let tag = self
            .arguments
            .iter()
            .find(|one| one.grammar == Grammar::Tag);
        for argument in &self.arguments {
            let (Grammar::Name(kind) | Grammar::Deleted(kind)) = argument.grammar else {
                continue;
            };
            let mut request = argument.request(kind, true);
            if let Some(tag) = tag {
                request.text = format!("{}:{}", request.text, tag.text);
            }
            let reading = read(endpoints, request).await.unwrap_or_default();
            if !reading.suggestion.is_empty() && !argument.has_suggestion {
                output::remark("note", &format!("you may mean {}", reading.suggestion));
            }
        }
    }
}

/// Refuses a pattern such as `HOST/*` that would match every repository once it has lost this registry's host. Image
/// sets are imported under their registry's host, so the pattern may as well mean the repositories under that prefix.
fn refuse_widening(argument: &Argument, reading: &NameReading) -> Result<(), CommandError> {
    let (typed, wide) = (TypedImage::parse(&argument.text), &reading.name);
    match &typed.host {
        Some(host)
            if argument.grammar == Grammar::Name(NameKind::Pattern) && wide.starts_with('*') =>
        {
            Err(CommandError::Usage(format!(
                "{} has two meanings, because {host} is this registry. For all repositories that match \
                 {wide}, write '{wide}'. For only those whose names begin with {host}/, write '{host}/{host}/{wide}'",
                argument.shown()
            )))
        }
        _ => Ok(()),
    }
}

/// Prints the node's notes on how it interpreted an argument, and returns the value to use.
fn report(argument: &mut Argument, reading: NameReading) -> String {
    for note in &reading.notes {
        output::remark("note", note);
    }
    if !reading.suggestion.is_empty() {
        argument.has_suggestion = true;
        let note = format!(
            "this command can delete data, so it uses the name exactly as typed; you may mean {}",
            reading.suggestion
        );
        output::remark("note", &note);
    }
    reading.name
}

/// Configures the subcommand at `path` to replace argument values during parsing. `changes` is keyed by argument ID,
/// and maps each value that the user typed to its replacement.
fn substituting(
    command: Command,
    path: &[String],
    changes: &BTreeMap<String, BTreeMap<String, String>>,
) -> Command {
    if let [name, rest @ ..] = path {
        return command.mut_subcommand(name, |inner| substituting(inner, rest, changes));
    }
    // `mut_args` keeps the order of the positional arguments, which `mut_arg` would change.
    command.mut_args(|argument| {
        let Some(values) = changes.get(argument.get_id().as_str()).cloned() else {
            return argument;
        };
        argument.value_parser(move |typed: &str| {
            let converted = values.get(typed).map_or(typed, String::as_str);
            Ok::<_, std::convert::Infallible>(converted.to_owned())
        })
    })
}
