//! `clusterctl backup verify`.

use std::collections::BTreeSet;

use futures::StreamExt as _;
use input::{counted, plural};
use serde_json::json;

use super::VerifyArguments;
use super::layout::{self, Entry, Summary};
use super::place::Place;
use super::source::{self, Entries};
use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};
use crate::progress::Progress;

/// Problems that are told; the others are counted.
const TOLD: usize = 1000;

/// Reads backups again and says what is wrong.
pub(super) async fn run(
    loader: Option<&Endpoints>,
    format: Format,
    arguments: VerifyArguments,
) -> Result<(), CommandError> {
    let place = Place::open(&arguments.from)?;
    let mut findings = Findings::default();
    let chosen = match &arguments.id {
        Some(id) => vec![complete(&place, id).await?],
        None => all(&place, &mut findings).await?,
    };
    let mut whole = Vec::new();
    for summary in &chosen {
        let mut problems = file_problems(&place, summary).await?;
        if problems.is_empty() {
            whole.push(summary.clone());
            if let Some(endpoints) = loader {
                problems = load_problems(endpoints, &place, &summary.id).await?;
            }
        }
        let id = &summary.id;
        for problem in problems {
            findings.add(format!("{id}: {problem}"));
        }
    }
    let read = blobs(&place, &whole, arguments.parallel, &mut findings).await?;
    report(format, &chosen, &read, &findings);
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

/// Checksums show only that the state is as it was written.
async fn load_problems(
    endpoints: &Endpoints,
    place: &Place,
    id: &str,
) -> Result<Vec<String>, CommandError> {
    let (requests, failure) = super::send::state(place, id).await?;
    let reply = client::backup(endpoints).await?.check_state(requests).await;
    failure.check()?;
    Ok(reply?.into_inner().problems)
}

/// Reads the blobs of all these backups, each once.
async fn blobs(
    place: &Place,
    summaries: &[Summary],
    parallel: usize,
    findings: &mut Findings,
) -> Result<Read, CommandError> {
    let mut merged = Merged::open(place, summaries).await?;
    let most = summaries.iter().map(|summary| summary.blobs).max();
    let progress = Progress::new("verified", most.unwrap_or_default());
    let mut read = Read::default();
    loop {
        let mut batch = Vec::new();
        while batch.len() < parallel * 16 {
            match merged.next().await? {
                Some(found) => batch.push(found),
                None => break,
            }
        }
        if batch.is_empty() {
            return Ok(read);
        }
        let checks = futures::stream::iter(&batch).map(|(entry, ids)| {
            let progress = &progress;
            async move {
                let problem = source::blob_problem(place, entry, progress).await;
                progress.add_blob();
                (problem, ids, entry)
            }
        });
        let mut checks = checks.buffer_unordered(parallel);
        while let Some((problem, ids, entry)) = checks.next().await {
            read.blobs += 1;
            read.bytes += entry.size_bytes;
            if let Some(problem) = problem? {
                findings.add(format!("{problem}; it belongs to {}", ids.join(", ")));
            }
        }
    }
}

/// What was read.
#[derive(Debug, Default)]
struct Read {
    blobs: u64,
    bytes: u64,
}

/// The blobs of several backups, ascending, with the backups that each belongs to.
struct Merged<'a> {
    lists: Vec<(&'a Summary, Entries, Option<Entry>)>,
}

impl<'a> Merged<'a> {
    async fn open(place: &Place, summaries: &'a [Summary]) -> Result<Merged<'a>, CommandError> {
        let mut lists = Vec::new();
        for summary in summaries {
            let mut entries = Entries::open(place, &summary.id).await?;
            let first = entries.next().await?;
            lists.push((summary, entries, first));
        }
        Ok(Merged { lists })
    }

    /// Blobs that were missing when the backup was made are known to be.
    async fn next(&mut self) -> Result<Option<(Entry, Vec<&'a str>)>, CommandError> {
        loop {
            let heads = self.lists.iter().filter_map(|(_, _, head)| *head);
            let Some(least) = heads.min() else {
                return Ok(None);
            };
            let mut ids = Vec::new();
            for (summary, entries, head) in &mut self.lists {
                if *head == Some(least) {
                    let digest = least.digest.to_string();
                    if !summary.missing.contains(&digest) {
                        ids.push(summary.id.as_str());
                    }
                    *head = entries.next().await?;
                }
            }
            if !ids.is_empty() {
                return Ok(Some((least, ids)));
            }
        }
    }
}

fn report(format: Format, chosen: &[Summary], read: &Read, findings: &Findings) {
    let missing = BTreeSet::from_iter(chosen.iter().flat_map(|summary| &summary.missing)).len();
    match format {
        Format::Json => {
            let ids: Vec<&str> = chosen.iter().map(|summary| summary.id.as_str()).collect();
            let document = json!({
                "backups": ids, "blobs": read.blobs, "bytes": read.bytes, "problems": findings.problems,
                "problem_count": findings.count, "incomplete": findings.incomplete,
                "known_missing_blobs": missing,
            });
            println!("{document:#}");
        }
        Format::Table => {
            for problem in &findings.problems {
                println!("{problem}");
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
        summary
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
