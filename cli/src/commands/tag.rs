//! `clusterctl tag`.

use clap::{Subcommand, ValueEnum};
use proto::admin::{
    CopyTagRequest, DeleteTagReply, DeleteTagRequest, ListTagsRequest, ListedTag, RestoreTagReply,
    RestoreTagRequest, TagEvent, TagHistoryRequest, TagState,
};
use proto::calls;
use serde_json::{Value, json};

use crate::client::{self, CommandError, Endpoints};
use crate::deletion::Deletion;
use crate::output::{self, Format};
use crate::{plan, reference};

/// The order of a list of tags.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum TagOrder {
    Name,
    #[value(alias = "semver")]
    Version,
    #[value(aliases = ["time", "date", "newest", "created"])]
    Pushed,
}

/// What to do with a tag.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the tags of a repository.
    List {
        /// Repository name, or REPOSITORY:SEARCH.
        repository: String,
        /// Only tags that contain this text, or that match a pattern such as 'v1.*'.
        search: Option<String>,
        /// The sort order: `version` lists the highest version first, and `pushed` lists the newest tag first.
        #[arg(long, value_enum, value_name = "ORDER", default_value_t = TagOrder::Name)]
        sort: TagOrder,
    },
    /// Promote an image: point a tag to it, in the same or another repository. No blob is copied.
    ///
    /// Signatures and other attachments are copied too. The same checks apply as for `release apply`, such as scan and
    /// signature rules. `tag history` shows the change.
    Copy {
        /// REPOSITORY:TAG or REPOSITORY@DIGEST.
        source: String,
        /// REPOSITORY:TAG. If you omit the tag, the source's tag is used. If you give only a tag, the source's
        /// repository is used.
        target: String,
    },
    /// Compare two images: their layers, their labels, and the findings that were added or fixed.
    Diff(super::compare::Arguments),
    /// Delete a tag, or all tags that match a pattern. The manifests are kept, and `tag restore` restores a tag.
    Delete {
        /// Repository name, or REPOSITORY:TAG.
        repository: String,
        /// Tag or pattern, such as 'pr-17-*', unless given as REPOSITORY:TAG. If one matching tag cannot be deleted, no
        /// tag is deleted.
        tag: Option<String>,
    },
    /// Show the digests a tag has pointed to, newest first.
    History {
        /// Repository name, or REPOSITORY:TAG.
        repository: String,
        /// Tag, unless given as REPOSITORY:TAG.
        tag: Option<String>,
        /// Maximum number of changes to list.
        #[arg(long, default_value_t = 50)]
        limit: u32,
    },
    /// Restore a deleted tag, and its manifest if that was deleted too.
    Restore {
        /// Repository name, or REPOSITORY:TAG.
        repository: String,
        /// Tag, unless given as REPOSITORY:TAG.
        tag: Option<String>,
        /// Point the tag to the image that it had at this revision, even if the tag still exists. A revision is a log
        /// index (see `tag history`).
        #[arg(long)]
        revision: Option<u64>,
    },
}

/// Runs a tag command.
pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::List {
            repository,
            search,
            sort,
        } => list(endpoints, format, repository, search, sort).await?,
        Command::Copy { source, target } => copy(endpoints, format, source, target).await?,
        Command::Diff(arguments) => super::compare::run(endpoints, format, arguments).await?,
        Command::Delete { repository, tag } => {
            let (repository, tag) = reference::with_tag(&repository, tag.as_deref())?;
            delete(endpoints, format, DeleteTagRequest { repository, tag }).await?;
        }
        Command::History {
            repository,
            tag,
            limit,
        } => {
            let (repository, tag) = reference::with_tag(&repository, tag.as_deref())?;
            let mut client = client::gc(endpoints).await?;
            let request = client::request(TagHistoryRequest {
                repository,
                tag,
                // A limit of 0 selects the node's default.
                limit: limit.saturating_add(u32::from(limit > 0)),
            });
            let mut events = client.tag_history(request).await?.into_inner().events;
            if limit > 0 {
                output::cut(&mut events, limit as usize, "change");
            }
            output::count_listed(events.len());
            print_history(&events, format);
        }
        Command::Restore {
            repository,
            tag,
            revision,
        } => {
            let (repository, tag) = reference::with_tag(&repository, tag.as_deref())?;
            restore(
                endpoints,
                format,
                RestoreTagRequest {
                    repository,
                    tag,
                    revision,
                },
            )
            .await?;
        }
    }
    Ok(())
}

async fn restore(
    endpoints: &Endpoints,
    format: Format,
    wanted: RestoreTagRequest,
) -> Result<(), CommandError> {
    let request = client::request(wanted.clone());
    let RestoreTagRequest {
        repository, tag, ..
    } = wanted;
    let restored: RestoreTagReply =
        plan::submit(endpoints, format, calls::gc::RESTORE_TAG, request)
            .await?
            .into_inner();
    match format {
        Format::Json => println!(
            "{:#}",
            json!({
                "digest": restored.digest,
                "is_manifest_restored": restored.is_manifest_restored,
            })
        ),
        Format::Table => {
            let with = if restored.is_manifest_restored {
                ", which is restored too"
            } else {
                ""
            };
            println!("{repository}:{tag} points to {}{with}", restored.digest);
        }
    }
    Ok(())
}

fn marks(state: &TagState) -> String {
    let found = state.findings.unwrap_or_default();
    let marks = [
        (!state.refusal.is_empty(), "refused"),
        (state.is_unchecked, "unchecked"),
        (state.is_scan_waiting, "waiting for a scan"),
        (state.signature == "verified", "signed"),
        (state.signature == "present", "unverified"),
        (state.signature == "untrusted", "untrusted"),
        (!state.immutable_by.is_empty(), "immutable"),
        (state.is_in_image_set, "in an image set"),
        (state.has_unsupported_os, "operating system out of support"),
        (found.critical > 0, &format!("{} critical", found.critical)),
        (found.high > 0, &format!("{} high", found.high)),
    ];
    Vec::from_iter(
        marks
            .into_iter()
            .filter_map(|(holds, mark)| holds.then_some(mark)),
    )
    .join(", ")
}

async fn list(
    endpoints: &Endpoints,
    format: Format,
    repository: String,
    search: Option<String>,
    sort: TagOrder,
) -> Result<(), CommandError> {
    let (mut content, mut tags) = (client::content(endpoints).await?, Vec::new());
    let (repository, search) =
        reference::with_tag_pattern(repository, search.unwrap_or_default(), "");
    let mut wanted = ListTagsRequest {
        repository,
        search,
        after: None,
        by_version: sort == TagOrder::Version,
        by_time: sort == TagOrder::Pushed,
    };
    loop {
        let page = content
            .list_tags(client::request(wanted.clone()))
            .await?
            .into_inner();
        tags.extend(page.tags);
        let Some(next) = page.next else { break };
        wanted.after = Some(next);
    }
    let row = |tag: &ListedTag| {
        let image = tag.image.as_ref();
        [
            tag.name.clone(),
            image.map_or("-".to_owned(), |image| image.kind.clone()),
            image.map_or("-".to_owned(), |image| output::size(image.size_bytes)),
            tag.pushed_unix_ms.map_or("-".to_owned(), output::moment),
            tag.digest.clone(),
            output::or_dash(&tag.pushed_by),
            tag.state.as_ref().map(marks).unwrap_or_default(),
        ]
    };
    output::list(
        format,
        &tags,
        [
            "TAG",
            "KIND",
            "SIZE",
            "PUSHED (UTC)",
            "DIGEST",
            "PUSHED BY",
            "STATE",
        ],
        row,
        |tag| json!(tag),
    );
    Ok(())
}

async fn copy(
    endpoints: &Endpoints,
    format: Format,
    source: String,
    target: String,
) -> Result<(), CommandError> {
    let wanted = CopyTagRequest {
        source,
        target,
        host: endpoints.registry_host().to_owned(),
    };
    let send = async || {
        let request = client::request(wanted.clone());
        plan::submit(endpoints, format, calls::policies::COPY_TAG, request).await
    };
    let copied = plan::await_scans(send).await?.into_inner();
    let (tag, digest) = (
        format!("{}:{}", copied.repository, copied.tag),
        &copied.after,
    );
    match (format, copied.before.as_str()) {
        (Format::Json, _) => println!("{:#}", json!(copied)),
        (Format::Table, "") => println!("{tag} points to {digest}"),
        (Format::Table, before) if before == digest => println!("{tag} already points to {digest}"),
        (Format::Table, before) => println!("{tag} points to {digest}, instead of {before}"),
    }
    Ok(())
}

async fn delete(
    endpoints: &Endpoints,
    format: Format,
    wanted: DeleteTagRequest,
) -> Result<(), CommandError> {
    let DeleteTagRequest { repository, tag } = &wanted;
    let is_pattern = tag.contains('*');
    let deletion = Deletion {
        call: calls::content::DELETE_TAG,
        repository,
        is_confirmed: !is_pattern,
        lists_effects: true,
    };
    let DeleteTagReply { tags } = deletion.submit(endpoints, format, &wanted).await?;
    match format {
        Format::Json if is_pattern => {
            println!(
                "{:#}",
                json!({ "repository": repository, "tag": tag, "tags": tags })
            );
        }
        Format::Json => println!("{:#}", json!({ "repository": repository, "tag": tag })),
        Format::Table if is_pattern => {
            tags.iter()
                .for_each(|tag| println!("deleted {repository}:{tag}"));
        }
        Format::Table => println!("deleted {repository}:{tag}"),
    }
    Ok(())
}

fn print_history(events: &[TagEvent], format: Format) {
    match format {
        Format::Json => {
            let events = events.iter().map(|event| {
                json!({
                    "revision": event.revision,
                    "digest": Some(&event.digest).filter(|digest| !digest.is_empty()),
                    "proposed_at_unix_ms": event.proposed_at_unix_ms,
                    "subject": event.subject,
                })
            });
            println!("{:#}", Value::from_iter(events));
        }
        Format::Table => {
            let mut table = output::table(&["REVISION", "WHEN (UTC)", "DIGEST", "WHO"]);
            for event in events {
                let digest = match event.digest.as_str() {
                    "" => "deleted",
                    digest => digest,
                };
                table.add_row([
                    &event.revision.to_string(),
                    &output::moment(event.proposed_at_unix_ms),
                    digest,
                    &event.subject,
                ]);
            }
            println!("{table}");
        }
    }
}
