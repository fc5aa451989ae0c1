//! The options and the output that `clusterctl import` and `clusterctl snapshot import` share.

use archive::foreign::Skipped;
use clap::{Args, ValueEnum};
use input::{counted, plural};
use proto::admin::{self as wire, ImportOptions, ImportStatus, ImportedTag};
use serde::Serialize;

use super::refused;
use crate::client::CommandError;
use crate::output::{self, Format};
use crate::transfer::import::Outcome;

/// The maximum number of conflicting tags listed in an error message.
const CONFLICTS_SHOWN: usize = 10;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OnConflict {
    /// Import nothing.
    Fail,
    /// Keep the tag as it is in this cluster.
    Skip,
    /// Set the tag as it is in the archive, unless the tag is immutable. The tag's history keeps the old image.
    Overwrite,
}

#[derive(Debug, Args)]
pub(super) struct Options {
    /// List additions, moves, deletions and conflicts, and change nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// What to do if the import would overwrite a change that was made to a tag in this cluster.
    #[arg(long, value_enum, default_value_t = OnConflict::Fail)]
    on_conflict: OnConflict,
    /// Rename a repository prefix, such as prod=hq/prod. Either side may be empty. Repeatable.
    #[arg(long, value_name = "FROM=TO")]
    map: Vec<String>,
}

impl Options {
    pub(super) fn to_wire(&self) -> Result<ImportOptions, CommandError> {
        airgap::PrefixMap::parse(&self.map)
            .map_err(|error| CommandError::Usage(error.to_string()))?;
        let on_conflict = match self.on_conflict {
            OnConflict::Fail => wire::OnConflict::Fail,
            OnConflict::Skip => wire::OnConflict::Skip,
            OnConflict::Overwrite => wire::OnConflict::Overwrite,
        };
        Ok(ImportOptions {
            commit: !self.dry_run,
            maps: self.map.clone(),
            on_conflict: on_conflict.into(),
            ..ImportOptions::default()
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    Add,
    Move,
    Delete,
}

#[derive(Serialize)]
struct Change<'a> {
    action: Action,
    repository: &'a str,
    tag: &'a str,
    from: Option<&'a str>,
    to: Option<&'a str>,
    conflict: bool,
    applied: bool,
}

impl Change<'_> {
    fn of(tag: &ImportedTag) -> Change<'_> {
        let [from, to] = [&tag.current, &tag.wanted]
            .map(|digest| Some(digest.as_str()).filter(|digest| !digest.is_empty()));
        let action = match (from, to) {
            (None, _) => Action::Add,
            (_, Some(_)) => Action::Move,
            (_, None) => Action::Delete,
        };
        Change {
            action,
            repository: &tag.repository,
            tag: &tag.tag,
            from,
            to,
            conflict: tag.conflict,
            applied: tag.applied,
        }
    }

    fn print(&self) {
        let short = |digest: Option<&str>| {
            digest.map_or("none".to_owned(), |digest| {
                digest.chars().take(19).collect()
            })
        };
        let action = match self.action {
            Action::Add => "add",
            Action::Move => "move",
            Action::Delete => "delete",
        };
        let note = match (self.conflict, self.applied) {
            (true, true) => "  (conflict: changed here; overwritten)",
            (true, false) => "  (conflict: changed here)",
            (false, false) => "  (needs --prune)",
            (false, true) => "",
        };
        println!(
            "{action:6}  {}:{}  {} -> {}{note}",
            self.repository,
            self.tag,
            short(self.from),
            short(self.to)
        );
    }
}

#[derive(Serialize)]
struct Report<'a> {
    status: &'static str,
    id: Option<&'a str>,
    signer: Option<&'a str>,
    dry_run: bool,
    revision: u64,
    added: usize,
    moved: usize,
    deleted: usize,
    conflicts: usize,
    pruned_manifests: usize,
    pruned: &'a [String],
    sent_blobs: u64,
    sent_bytes: u64,
    changes: &'a [Change<'a>],
    missing: &'a [String],
    skipped: &'a [Skipped],
    warnings: &'a [String],
}

/// Prints the result of an import. `id` is the snapshot's ID, or `None` for another tool's archive. Returns an error if
/// tag conflicts prevented the import. The caller must report all other refusals.
pub(super) fn print(
    format: Format,
    outcome: &Outcome,
    id: Option<&str>,
    skipped: &[Skipped],
    dry_run: bool,
) -> Result<(), CommandError> {
    let (reply, status) = (&outcome.report, outcome.report.status());
    let changes: Vec<Change<'_>> = reply.tags.iter().map(Change::of).collect();
    let count = |action| {
        changes
            .iter()
            .filter(|change| change.applied && change.action == action)
            .count()
    };
    let conflicts = || changes.iter().filter(|change| change.conflict);
    let report = Report {
        status: match status {
            ImportStatus::Imported => "imported",
            ImportStatus::AlreadyImported => "already_imported",
            ImportStatus::BaseMissing => "base_missing",
            ImportStatus::ContentMissing => "content_missing",
            ImportStatus::Conflicts => "conflicts",
            ImportStatus::Ready | ImportStatus::Unspecified => "ready",
        },
        id,
        signer: id.map(|_| reply.signer.as_str()),
        dry_run,
        revision: reply.revision,
        added: count(Action::Add),
        moved: count(Action::Move),
        deleted: count(Action::Delete),
        conflicts: conflicts().count(),
        pruned_manifests: reply.pruned.len(),
        pruned: &reply.pruned,
        sent_blobs: outcome.blobs,
        sent_bytes: outcome.bytes,
        changes: &changes,
        missing: &reply.missing,
        skipped,
        warnings: &reply.warnings,
    };
    for warning in &reply.warnings {
        eprintln!("clusterctl: warning: {}", output::printable(warning));
    }
    match format {
        Format::Json => println!(
            "{}",
            serde_json::to_string_pretty(&report).map_err(refused)?
        ),
        Format::Table => report.print(status),
    }
    if status == ImportStatus::Conflicts && !dry_run {
        let names: Vec<String> = conflicts()
            .take(CONFLICTS_SHOWN)
            .map(|change| format!("{}:{}", change.repository, change.tag))
            .collect();
        return Err(refused(format!(
            "no tag was changed: {} with changes made here ({}); list them with --dry-run, then choose \
             --on-conflict skip or overwrite (an immutable tag is never overwritten)",
            plural(report.conflicts, "tag conflicts", "tags conflict"),
            names.join(", ")
        )));
    }
    Ok(())
}

impl Report<'_> {
    fn print(&self, status: ImportStatus) {
        let what = self
            .id
            .zip(self.signer)
            .map_or("the archive".to_owned(), |(id, signer)| {
                format!("snapshot {id} from {signer}")
            });
        let verb = match status {
            ImportStatus::AlreadyImported => {
                return println!("{what} was imported before; nothing to do");
            }
            ImportStatus::Imported => "imported",
            ImportStatus::Ready | ImportStatus::Conflicts if self.dry_run => "would import",
            _ => return,
        };
        self.changes
            .iter()
            .filter(|change| self.dry_run || change.conflict || !change.applied)
            .for_each(Change::print);
        for manifest in self.pruned.iter().filter(|_| self.dry_run) {
            println!("delete  {manifest}");
        }
        println!(
            "{verb} {what}: {} added, {} moved, {} deleted, {}; {}, {}",
            counted(self.added, "tag"),
            self.moved,
            self.deleted,
            counted(self.conflicts, "conflict"),
            counted(self.sent_blobs, "new blob"),
            output::size(self.sent_bytes)
        );
        if self.pruned_manifests > 0 {
            println!(
                "{} {}",
                if self.dry_run {
                    "would prune"
                } else {
                    "pruned"
                },
                counted(self.pruned_manifests, "manifest")
            );
        }
        if status == ImportStatus::Conflicts {
            println!(
                "the import needs --on-conflict skip or overwrite, because it conflicts with \
                 changes made in this cluster (an immutable tag is never overwritten)"
            );
        }
    }
}
