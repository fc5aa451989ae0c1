//! `clusterctl backup verify`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use input::{counted, plural};
use oci::Digest;
use serde_json::json;

use super::VerifyArguments;
use super::create::BlobCopy;
use super::layout::{self, Entry, Summary};
use super::merged::Merged;
use super::place::Place;
use super::preflight::Target;
use super::source;
use crate::client::{self, CommandError, Endpoints};
use crate::holders::{Fetched, Holders};
use crate::output::{self, Format};
use crate::progress::Progress;

/// Problems that are told; the others are counted.
const TOLD: usize = 1000;

/// Reads backups again and says what is wrong.
pub(super) async fn run(
    endpoints: Option<&Endpoints>,
    format: Format,
    arguments: VerifyArguments,
) -> Result<(), CommandError> {
    let place = Place::open(&arguments.from)?;
    let mut findings = Findings::default();
    let mut chosen = match &arguments.id {
        Some(id) => vec![named(&place, id).await?],
        None => all(&place, &mut findings).await?,
    };
    let after = arguments
        .resume_after
        .as_deref()
        .and_then(|text| Digest::parse(text).ok());
    let mut whole = Vec::new();
    for summary in &chosen {
        // When resuming, skip the backup's metadata files, because an earlier slice has checked them. The schedule
        // passes `--load` if this backup is new and has not been checked yet.
        if after.is_some() && !arguments.load {
            whole.push(summary.clone());
            continue;
        }
        let loader = endpoints.filter(|_| arguments.load);
        for problem in own_problems(&place, summary, loader, &mut whole).await? {
            if !is_deleted(&place, &summary.id).await {
                findings.add(format!("{}: {problem}", summary.id));
            }
        }
    }
    let holders = match endpoints.filter(|_| arguments.repair) {
        Some(endpoints) => Some(Holders::new(endpoints, client::backup(endpoints).await?)),
        None => None,
    };
    let reader = Reader {
        place: &place,
        holders,
        parallel: arguments.parallel,
        until: arguments
            .resume_after
            .as_ref()
            .map(|_| Instant::now() + Duration::from_millis(arguments.slice_ms)),
        reports_backlog: arguments.report_backlog,
    };
    let mut read = Read {
        last: after,
        ..Read::default()
    };
    let outcome = reader.blobs(&whole, &mut read, &mut findings).await;
    if arguments.resume_after.is_some() {
        let error = outcome.err().map(|error| error.to_string());
        let document =
            json!({ "problems": findings.problems, "resume_after": read.last, "error": error });
        println!("{document:#}");
        return Ok(());
    }
    outcome?;
    let ids = remaining(&place, &Vec::from_iter(chosen.iter().map(|one| &one.id))).await;
    chosen.retain(|one| ids.contains(&one.id));
    report(format, &chosen, &read, &findings);
    verdict(&arguments, &chosen, &findings)
}

/// Returns true if somebody has deleted the backup since it was listed. Its missing files are then no damage.
async fn is_deleted(place: &Place, id: &str) -> bool {
    matches!(Summary::load(place, id).await, Ok(None))
}

async fn remaining(place: &Place, ids: &[impl AsRef<str>]) -> Vec<String> {
    let mut remaining = Vec::new();
    for id in ids.iter().map(AsRef::as_ref) {
        if !is_deleted(place, id).await {
            remaining.push(id.to_owned());
        }
    }
    remaining
}

fn verdict(
    arguments: &VerifyArguments,
    chosen: &[Summary],
    findings: &Findings,
) -> Result<(), CommandError> {
    match findings.count {
        0 if chosen.is_empty() => Err(CommandError::Refused(format!(
            "{} has no complete backup",
            arguments.from
        ))),
        0 => Ok(()),
        count => Err(CommandError::Refused(format!(
            "{}, such as {}",
            counted(count, "problem"),
            findings.problems.first().map_or("", String::as_str)
        ))),
    }
}

/// What is wrong, in words.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) count: u64,
    pub(super) problems: Vec<String>,
    /// Backups that were never completed. They are in nobody's way.
    incomplete: Vec<String>,
}

impl Findings {
    pub(super) fn add(&mut self, problem: String) {
        self.count += 1;
        if self.problems.len() < TOLD {
            self.problems.push(problem);
        }
    }
}

/// Returns the complete backup `id`, which may be `latest`.
pub(super) async fn named(place: &Place, id: &str) -> Result<Summary, CommandError> {
    if id.eq_ignore_ascii_case("latest") {
        Target::default().latest(&Summary::load_all(place).await?)
    } else {
        complete(place, id).await
    }
}

/// A backup that has to be complete.
pub(super) async fn complete(place: &Place, id: &str) -> Result<Summary, CommandError> {
    if let Some(summary) = Summary::load(place, id).await? {
        return Ok(summary);
    }
    let is_begun = layout::backup_ids(place)
        .await?
        .iter()
        .any(|found| found == id);
    Err(CommandError::Refused(match is_begun {
        true => format!("backup {id} is incomplete: it has no backup.json"),
        false => format!("there is no backup {id}"),
    }))
}

/// All backups that can be looked at.
async fn all(place: &Place, findings: &mut Findings) -> Result<Vec<Summary>, CommandError> {
    let mut summaries = Vec::new();
    for id in layout::backup_ids(place).await? {
        match Summary::load(place, &id).await {
            Ok(Some(summary)) => summaries.push(summary),
            Ok(None) => findings.incomplete.push(id),
            Err(error) => findings.add(format!("{id}: {error}")),
        }
    }
    Ok(summaries)
}

/// What is wrong with the state and the list of blobs. Without a good list its blobs cannot be looked at.
pub(super) async fn file_problems(
    place: &Place,
    summary: &Summary,
) -> Result<Vec<String>, CommandError> {
    let id = &summary.id;
    let mut problems = Vec::new();
    for (path, expected) in [
        (layout::state_path(id), &summary.state),
        (layout::list_path(id), &summary.blob_list),
    ] {
        problems.extend(source::file_problem(place, &path, expected).await?);
    }
    Ok(problems)
}

/// Adds the backup to `whole` if its list of blobs can be used.
async fn own_problems(
    place: &Place,
    summary: &Summary,
    loader: Option<&Endpoints>,
    whole: &mut Vec<Summary>,
) -> Result<Vec<String>, CommandError> {
    let problems = file_problems(place, summary).await?;
    whole.extend(problems.is_empty().then(|| summary.clone()));
    match loader.filter(|_| problems.is_empty()) {
        Some(endpoints) => load_problems(endpoints, place, &summary.id).await,
        None => Ok(problems),
    }
}

/// Checksums show only that the state is as it was written.
async fn load_problems(
    endpoints: &Endpoints,
    place: &Place,
    id: &str,
) -> Result<Vec<String>, CommandError> {
    let (requests, failure) = super::send::state(place, id, Vec::new()).await?;
    let reply = client::backup(endpoints).await?.check_state(requests).await;
    failure.check()?;
    Ok(reply?.into_inner().problems)
}

struct Reader<'a> {
    place: &'a Place,
    /// With `--repair`.
    holders: Option<Holders>,
    parallel: usize,
    until: Option<Instant>,
    reports_backlog: bool,
}

impl Reader<'_> {
    fn is_slice_over(&self) -> bool {
        self.until.is_some_and(|until| Instant::now() >= until)
    }

    /// Reads the blobs of all these backups after `read.last`, each once.
    async fn blobs(
        &self,
        summaries: &[Summary],
        read: &mut Read,
        findings: &mut Findings,
    ) -> Result<(), CommandError> {
        let mut merged = Merged::open(self.place, summaries).await?;
        let most = summaries.iter().map(|summary| summary.blobs).max();
        let mut progress = Progress::new("verified", most.unwrap_or_default());
        let skipped_bytes = merged.skip_through(read.last).await?;
        if self.reports_backlog {
            let all_bytes: u64 = summaries.iter().map(|summary| summary.blob_bytes).sum();
            progress.report_backlog(all_bytes.saturating_sub(skipped_bytes));
        }
        loop {
            let batch = merged.batch(self.parallel * 16).await?;
            if batch.is_empty() {
                read.last = None;
                return Ok(());
            } else if read.blobs > 0 && self.is_slice_over() {
                return Ok(());
            }
            // Always start the first `parallel` blobs, so that even a very short slice makes progress.
            let started = batch.iter().enumerate();
            let started =
                started.take_while(|(at, _)| *at < self.parallel || !self.is_slice_over());
            let checks = futures::stream::iter(started).map(|(_, (entry, ids))| {
                let progress = &progress;
                async move { (self.check(entry, progress).await, ids, entry) }
            });
            let (mut checks, mut failure) = (checks.buffer_unordered(self.parallel), None);
            let mut done = BTreeSet::new();
            while let Some((checked, ids, entry)) = checks.next().await {
                match checked {
                    Ok(Checked::Intact) => {}
                    Ok(Checked::Repaired) => read.repaired.push(entry.digest),
                    Ok(Checked::Damaged(problem)) => {
                        let ids = remaining(self.place, ids).await;
                        if !ids.is_empty() {
                            findings.add(format!("{problem}; it belongs to {}", ids.join(", ")));
                        }
                    }
                    Err(error) => {
                        failure = Some(error);
                        break;
                    }
                }
                (read.blobs, read.bytes) = (read.blobs + 1, read.bytes + entry.size_bytes);
                done.insert(entry.digest);
            }
            let through = batch
                .iter()
                .map(|(entry, _)| entry.digest)
                .take_while(|one| done.contains(one));
            read.last = through.last().or(read.last);
            if failure.is_some() || done.len() < batch.len() {
                return failure.map_or(Ok(()), Err);
            }
        }
    }

    async fn check(&self, entry: &Entry, progress: &Progress) -> Result<Checked, CommandError> {
        let (place, found) = (
            self.place,
            source::blob_problem(self.place, entry, progress).await?,
        );
        progress.add_blob();
        let (Some(problem), Some(holders)) = (&found, &self.holders) else {
            return Ok(found.map_or(Checked::Intact, Checked::Damaged));
        };
        let located = holders
            .locate(&[entry.digest])
            .await?
            .pop()
            .unwrap_or_default();
        if !located.is_known {
            return Ok(Checked::Damaged(format!(
                "{problem}. The blob cannot be repaired, because the cluster has deleted its own \
                 copy"
            )));
        }
        let mut copy = BlobCopy {
            entry,
            place,
            progress,
        };
        Ok(
            match holders.copy(&entry.digest, located, &mut copy).await {
                Ok(Fetched::Copied) => {
                    let again = source::blob_problem(place, entry, progress).await?;
                    again.map_or(Checked::Repaired, Checked::Damaged)
                }
                Ok(_) => Checked::Damaged(format!(
                    "{problem}, and no node could supply a copy to repair it"
                )),
                Err(error) => {
                    Checked::Damaged(format!("{problem}, and its repair failed: {error}"))
                }
            },
        )
    }
}

enum Checked {
    Intact,
    Repaired,
    Damaged(String),
}

/// What was read.
#[derive(Debug, Default)]
struct Read {
    blobs: u64,
    bytes: u64,
    repaired: Vec<Digest>,
    /// All blobs up to this one are checked. `None` before the first and after the last.
    last: Option<Digest>,
}

fn report(format: Format, chosen: &[Summary], read: &Read, findings: &Findings) {
    let missing = BTreeSet::from_iter(chosen.iter().flat_map(|summary| &summary.missing)).len();
    match format {
        Format::Json => {
            let ids: Vec<&str> = chosen.iter().map(|summary| summary.id.as_str()).collect();
            let document = json!({
                "backups": ids, "blobs": read.blobs, "bytes": read.bytes, "problems": findings.problems,
                "problem_count": findings.count, "incomplete": findings.incomplete,
                "known_missing_blobs": missing, "repaired": read.repaired,
            });
            println!("{document:#}");
        }
        Format::Table => {
            for problem in &findings.problems {
                println!("{problem}");
            }
            for digest in &read.repaired {
                println!(
                    "blob {digest} was damaged, and has been replaced with the cluster's copy"
                );
            }
            for id in &findings.incomplete {
                println!("{id} is incomplete and can be deleted");
            }
            if missing > 0 {
                println!(
                    "{} already lost when the backups were created",
                    plural(missing, "blob was", "blobs were")
                );
            }
            println!(
                "backups: {}, blobs: {}, {}",
                chosen.len(),
                read.blobs,
                output::size(read.bytes)
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::layout::tests::entry;
    use super::*;

    async fn save(place: &Place, id: &str, contents: &[&str], missing: &[&str]) -> Summary {
        let mut summary = Summary::new("c".into(), 1);
        summary.id = id.to_owned();
        summary.missing = missing
            .iter()
            .map(|content| entry(content).digest.to_string())
            .collect();
        let mut entries: Vec<Entry> = contents.iter().map(|content| entry(content)).collect();
        entries.sort();
        let mut writer = place.writer(&layout::list_path(id), 0);
        for entry in entries {
            writer.write(entry.line().as_bytes()).await.unwrap();
        }
        writer.finish().await.unwrap();
        summary.save(place).await.unwrap();
        summary
    }

    #[tokio::test]
    async fn slices_of_no_length_read_every_blob_once() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::open(directory.path().to_str().unwrap()).unwrap();
        let summaries = [save(&place, "one", &["a", "b", "c", "d", "e"], &[]).await];
        let reader = Reader {
            place: &place,
            holders: None,
            parallel: 2,
            until: Some(Instant::now()),
            reports_backlog: false,
        };
        let (mut last, mut findings) = (None, Findings::default());
        for expected in [(2, true), (2, true), (1, false)] {
            let mut read = Read {
                last,
                ..Read::default()
            };
            let slice = reader.blobs(&summaries, &mut read, &mut findings);
            slice.await.unwrap();
            last = read.last;
            assert_eq!((read.blobs, last.is_some()), expected);
        }
        assert_eq!(BTreeSet::from_iter(findings.problems).len(), 5);
    }

    #[tokio::test]
    async fn a_backup_that_is_pruned_during_its_verification_is_not_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::open(directory.path().to_str().unwrap()).unwrap();
        let summaries = [save(&place, "one", &["a"], &[]).await];
        std::fs::remove_file(directory.path().join(layout::summary_path("one"))).unwrap();
        let reader = Reader {
            place: &place,
            holders: None,
            parallel: 2,
            until: None,
            reports_backlog: false,
        };
        let (mut read, mut findings) = (Read::default(), Findings::default());
        reader
            .blobs(&summaries, &mut read, &mut findings)
            .await
            .unwrap();
        assert_eq!((read.blobs, findings.problems.len()), (1, 0));
    }

    #[tokio::test]
    async fn a_blob_of_several_backups_is_read_once() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::create(directory.path().to_str().unwrap())
            .await
            .unwrap();
        let summaries = [
            save(&place, "one", &["a", "b", "lost"], &["lost"]).await,
            save(&place, "two", &["b", "c"], &[]).await,
            save(&place, "none", &[], &[]).await,
        ];
        let mut merged = Merged::open(&place, &summaries).await.unwrap();
        let mut found = Vec::new();
        while let Some(next) = merged.next().await.unwrap() {
            found.push(next);
        }
        let mut wanted = vec![
            (entry("a"), vec!["one"]),
            (entry("b"), vec!["one", "two"]),
            (entry("c"), vec!["two"]),
        ];
        wanted.sort();
        assert_eq!(found, wanted);
    }
}
