//! `clusterctl explain`.

use clap::Args;
use input::counted;
use proto::admin::{ExplainImageRequest, ImageChange, ImageExplanation, ImageStorage};
use serde_json::json;

use super::{Outcome, connect, image};
use crate::client::{Endpoints, request};
use crate::output::{self, Format};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// REPOSITORY:TAG or REPOSITORY@DIGEST.
    image: String,
    /// Check whether another account, such as robot:shop.ci or anonymous, may pull and push. Team owners may name their
    /// own robots.
    #[arg(long = "as", value_name = "PRINCIPAL")]
    principal: Option<String>,
}

pub(super) async fn run(endpoints: &Endpoints, format: Format, arguments: Arguments) -> Outcome {
    let image = image(&arguments.image)?;
    let wanted = request(ExplainImageRequest {
        repository: image.repository,
        reference: image.reference,
        principal: arguments.principal.unwrap_or_default(),
    });
    let reply = connect(endpoints)
        .await?
        .explain(wanted)
        .await?
        .into_inner();
    output::count_listed(usize::from(reply.state != "absent"));
    match format {
        Format::Json => println!("{:#}", json!(reply)),
        Format::Table => print!("{}", text(&reply)),
    }
    Ok(())
}

/// Formats the explanation with one labelled line for each fact. Control characters are escaped, so that a value cannot
/// forge a line.
fn text(reply: &ImageExplanation) -> String {
    let mut facts = vec![
        ("state:", reply.state.clone()),
        ("digest:", reply.digest.clone()),
    ];
    if !reply.kind.is_empty() {
        let size = output::size(reply.size_bytes);
        facts.push(("kind:", format!("{}, {size}", reply.kind)));
    }
    facts.extend(reply.platforms.iter().map(|one| ("platform:", one.clone())));
    facts.extend(
        reply
            .last_change
            .iter()
            .map(|one| ("changed:", change(one))),
    );
    facts.extend(reply.pullers.iter().map(|one| {
        (
            "pulled:",
            format!("by {} at {} UTC", one.account, output::moment(one.unix_ms)),
        )
    }));
    let storage = reply.storage.iter().flat_map(storage);
    facts.extend(storage.map(|line| ("storage:", line)));
    for reason in &reply.reasons {
        let stops = if reason.stops.is_empty() {
            String::new()
        } else {
            format!(". This protects the image from: {}", reason.deleters())
        };
        facts.push(("kept:", format!("{}{stops}", reason.text)));
    }
    if reply.reasons.is_empty() && reply.storage.is_some() {
        facts.push((
            "kept:",
            "the image is still stored, but no tag or rule protects it from deletion".to_owned(),
        ));
    }
    facts.extend(reply.deletions.iter().map(|one| ("due:", one.clone())));
    facts.push(("as:", reply.principal.clone()));
    for (label, verdict) in [("pull:", &reply.pull), ("push:", &reply.push)] {
        let verdict = verdict.iter();
        facts.extend(verdict.map(|one| (label, format!("{}: {}", one.outcome, one.reason))));
    }
    facts
        .iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(label, value)| format!("{label:<10}{}\n", output::printable(value)))
        .collect()
}

fn change(change: &ImageChange) -> String {
    let mut text = change.action.clone();
    if change.action == "set" {
        text.insert_str(0, "the tag was ");
    }
    if !change.by.is_empty() {
        text += &format!(" by {}", change.by);
    }
    if change.unix_ms > 0 {
        text += &format!(" at {} UTC", output::moment(change.unix_ms));
    }
    text
}

fn storage(storage: &ImageStorage) -> Vec<String> {
    let mut lines = Vec::new();
    if storage.blobs > 0 {
        let blobs = counted(storage.blobs, "blob");
        let fewest = counted(storage.fewest_copies, "readable copy");
        let with = if storage.blobs == 1 {
            "with"
        } else {
            "each with at least"
        };
        lines.push(format!("{blobs}, {with} {fewest}"));
    }
    if storage.absent_platforms > 0 {
        let platforms = counted(storage.absent_platforms, "platform");
        lines.push(format!("the repository lacks {platforms} of the index"));
    }
    for holder in &storage.holders {
        let mut line = holder.name.clone();
        if !holder.region.is_empty() {
            line += &format!(" in {}", holder.region);
        }
        line += &format!(" has {}", counted(holder.blobs, "blob"));
        if !holder.is_reachable {
            line += ", but is unreachable";
        }
        lines.push(line);
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_copies_is_a_lower_bound_for_several_blobs() {
        let lines = |blobs| {
            storage(&ImageStorage {
                blobs,
                fewest_copies: 3,
                ..ImageStorage::default()
            })
        };
        assert_eq!(lines(1), ["1 blob, with 3 readable copies"]);
        assert_eq!(lines(2), ["2 blobs, each with at least 3 readable copies"]);
    }

    #[test]
    fn other_peoples_text_cannot_forge_a_line() {
        let reply = ImageExplanation {
            state: "deleted".to_owned(),
            last_change: Some(ImageChange {
                action: "deleted".to_owned(),
                by: "external:eve\u{1b}[2J\npull:     allowed".to_owned(),
                unix_ms: 0,
            }),
            ..ImageExplanation::default()
        };
        let text = text(&reply);
        assert_eq!(text.lines().count(), 2, "{text}");
        assert!(text.contains("deleted by external:eve") && !text.contains('\u{1b}'));
    }
}
