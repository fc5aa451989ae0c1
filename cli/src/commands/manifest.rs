//! `clusterctl manifest`.

use clap::Subcommand;
use input::counted;
use proto::admin::{
    BlockRequest, DeleteManifestReply, DeleteManifestRequest, DeleteUntaggedReply,
    DeleteUntaggedRequest, DeletedManifest, DeletedManifestsRequest, ListManifestsRequest,
    ListedManifest, RestoreManifestReply, RestoreManifestRequest, UnblockRequest,
};
use proto::calls;
use serde_json::{Value, json};

use super::access::change;
use super::policy;
use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};
use crate::{plan, reference};

/// What to do with manifests.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the manifests of a repository with their sizes, newest first.
    List {
        /// Repository name.
        repository: String,
        /// List only manifests that have no tag, are not part of an index, and are not kept as a referrer of another
        /// manifest.
        #[arg(long)]
        untagged: bool,
    },
    /// Delete a manifest and its tags. For an index, also delete the platform images that nothing else uses. `manifest
    /// restore` undoes this for a limited time, which `gc status` shows.
    Delete {
        /// Repository name, or REPOSITORY@DIGEST. With --untagged, also a pattern such as 'ci/*'.
        repository: String,
        /// Manifest digest, unless given as REPOSITORY@DIGEST.
        digest: Option<String>,
        /// Delete every image that no tag, index or image set needs.
        #[arg(long, conflicts_with = "digest")]
        untagged: bool,
        /// With --untagged: spare the images that clients have pulled in the last seven days, and those that never had a
        /// tag and are less than an hour old.
        #[arg(long, requires = "untagged")]
        spare_in_use: bool,
    },
    /// List deleted manifests and how long they can still be restored.
    ListDeleted {
        /// List only this repository.
        repository: Option<String>,
        /// Maximum number of manifests to list.
        #[arg(long, default_value_t = 1000)]
        limit: usize,
    },
    /// Restore a deleted manifest, and those of its tags that have not been reused.
    Restore {
        /// Repository name, or REPOSITORY@DIGEST.
        repository: String,
        /// Manifest digest, unless given as REPOSITORY@DIGEST.
        digest: Option<String>,
    },
    /// Refuse all pulls of an image and, for an index, of its platform manifests. Its layers stay readable.
    ///
    /// An administrator's block covers every repository, and an owner's block covers the repositories that they own.
    Block {
        /// REPOSITORY:TAG, REPOSITORY@DIGEST or a digest.
        image: String,
        /// The reason that clients see when their pull is refused.
        #[arg(long, value_name = "TEXT")]
        reason: String,
    },
    /// Undo `manifest block`. Only an administrator can lift an administrator's block.
    Unblock {
        /// REPOSITORY:TAG, REPOSITORY@DIGEST or a digest.
        image: String,
    },
    /// List the blocked digests.
    ListBlocked,
}

/// Manifests asked for at once.
const PAGE: u32 = 1000;

/// Runs a manifest command.
pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::List {
            repository,
            untagged,
        } => {
            let wanted = ListManifestsRequest {
                repository,
                untagged,
                after: None,
            };
            list(endpoints, format, wanted).await
        }
        Command::Delete {
            repository,
            untagged: true,
            spare_in_use,
            ..
        } => {
            let wanted = DeleteUntaggedRequest {
                repositories: repository,
                spares_in_use: spare_in_use,
            };
            delete_untagged(endpoints, format, wanted).await
        }
        Command::Delete {
            repository, digest, ..
        } => {
            let (repository, digest) = reference::with_digest(&repository, digest.as_deref())?;
            delete(
                endpoints,
                format,
                DeleteManifestRequest { repository, digest },
            )
            .await
        }
        Command::ListDeleted { repository, limit } => {
            list_deleted(endpoints, format, repository.unwrap_or_default(), limit).await
        }
        Command::Restore { repository, digest } => {
            let (repository, digest) = reference::with_digest(&repository, digest.as_deref())?;
            restore(endpoints, format, repository, digest).await
        }
        Command::Block { image, reason } => {
            let done = format!("blocked {image}; `manifest unblock` undoes it");
            let wanted = client::request(BlockRequest { image, reason });
            change(endpoints, format, calls::policies::BLOCK, wanted, &done).await
        }
        Command::Unblock { image } => {
            let (done, wanted) = (format!("unblocked {image}"), UnblockRequest { image });
            change(
                endpoints,
                format,
                calls::policies::UNBLOCK,
                client::request(wanted),
                &done,
            )
            .await
        }
        Command::ListBlocked => {
            let keys = ["digest", "repositories", "by_owner", "reason"];
            policy::list(endpoints, format, "block", keys).await
        }
    }
}

async fn restore(
    endpoints: &Endpoints,
    format: Format,
    repository: String,
    digest: String,
) -> Result<(), CommandError> {
    let request = client::request(RestoreManifestRequest {
        repository: repository.clone(),
        digest: digest.clone(),
    });
    let RestoreManifestReply { tags } =
        plan::submit(endpoints, format, calls::gc::RESTORE_MANIFEST, request)
            .await?
            .into_inner();
    match format {
        Format::Json => println!("{:#}", json!({ "tags": tags })),
        Format::Table if tags.is_empty() => println!("restored {repository}@{digest}"),
        Format::Table => println!(
            "restored {repository}@{digest} with tags {}",
            tags.join(", ")
        ),
    }
    Ok(())
}

async fn delete(
    endpoints: &Endpoints,
    format: Format,
    wanted: DeleteManifestRequest,
) -> Result<(), CommandError> {
    let image = format!("{}@{}", wanted.repository, wanted.digest);
    let done: DeleteManifestReply = plan::submit(
        endpoints,
        format,
        calls::content::DELETE_MANIFEST,
        client::request(wanted),
    )
    .await?
    .into_inner();
    if format == Format::Json {
        println!(
            "{:#}",
            json!({ "tags": done.tags, "platforms": done.platforms })
        );
        return Ok(());
    }
    println!("deleted {image}; `manifest restore` undoes it");
    if !done.tags.is_empty() {
        println!("deleted tags: {}", done.tags.join(", "));
    }
    if done.platforms > 0 {
        println!("deleted platforms: {}", done.platforms);
    }
    Ok(())
}

async fn delete_untagged(
    endpoints: &Endpoints,
    format: Format,
    wanted: DeleteUntaggedRequest,
) -> Result<(), CommandError> {
    // No deadline: each manifest is a log entry.
    // A node of version 0.6.0 would ignore the field, and delete the images that are in use.
    if wanted.spares_in_use && client::feature_level(endpoints).await? < 8 {
        return Err(CommandError::Refused(
            "--spare-in-use needs feature level 8; upgrade every node, and finalize the upgrade \
             if it is held"
                .to_owned(),
        ));
    }
    let wanted = tonic::Request::new(wanted);
    let done: DeleteUntaggedReply =
        plan::submit(endpoints, format, calls::content::DELETE_UNTAGGED, wanted)
            .await?
            .into_inner();
    if format == Format::Json {
        println!("{:#}", json!(done));
        return Ok(());
    }
    println!(
        "deleted {}",
        counted(done.deleted_manifests, "untagged manifest")
    );
    if done.deleted_manifests > 0 {
        println!(
            "`manifest restore` can bring the deleted manifests back for a limited time, which \
             `gc status` shows; an operator's `gc run --now` frees the space at once"
        );
    }
    if done.skipped_manifests > 0 {
        println!(
            "skipped {} that changed meanwhile",
            counted(done.skipped_manifests, "manifest")
        );
    }
    if done.has_more {
        println!("more untagged manifests may remain; run this command again");
    }
    Ok(())
}

async fn list(
    endpoints: &Endpoints,
    format: Format,
    mut wanted: ListManifestsRequest,
) -> Result<(), CommandError> {
    let (mut content, mut manifests) = (client::content(endpoints).await?, Vec::new());
    loop {
        let page = content
            .list_manifests(client::request(wanted.clone()))
            .await?
            .into_inner();
        manifests.extend(page.manifests);
        let Some(next) = page.next else { break };
        wanted.after = Some(next);
    }
    let row = |one: &ListedManifest| {
        [
            Some(one.digest.clone()),
            one.image.as_ref().map(|image| image.kind.clone()),
            one.image
                .as_ref()
                .map(|image| output::size(image.size_bytes)),
            (!one.tags.is_empty()).then(|| one.tags.join(",")),
            one.untagged_ms.map(output::duration),
            one.pulled_unix_ms.map(output::moment),
        ]
        .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
    };
    let columns = [
        "DIGEST",
        "KIND",
        "SIZE",
        "TAGS",
        "UNTAGGED FOR",
        "LAST PULL (UTC)",
    ];
    output::list(format, &manifests, columns, row, |one| json!(one));
    Ok(())
}

async fn list_deleted(
    endpoints: &Endpoints,
    format: Format,
    repository: String,
    limit: usize,
) -> Result<(), CommandError> {
    let mut client = client::gc(endpoints).await?;
    let mut request = DeletedManifestsRequest {
        repository,
        after: Default::default(),
        limit: PAGE,
    };
    let mut manifests: Vec<DeletedManifest> = Vec::new();
    let mut now_ms = 0;
    while manifests.len() <= limit {
        let asked = client.deleted_manifests(client::request(request.clone()));
        let page = asked.await?.into_inner();
        now_ms = page.now_ms;
        manifests.extend(page.manifests);
        if page.next.is_empty() {
            break;
        }
        request.after = page.next;
    }
    output::cut(&mut manifests, limit, "manifest");
    output::count_listed(manifests.len());
    match format {
        Format::Json => println!("{:#}", Value::from_iter(manifests.iter().map(as_json))),
        Format::Table => {
            let mut table = output::table(&[
                "REPOSITORY",
                "DIGEST",
                "SIZE",
                "TAGS",
                "DELETED",
                "RESTORABLE FOR",
            ]);
            for manifest in &manifests {
                table.add_row([
                    manifest.repository.clone(),
                    manifest.digest.clone(),
                    output::size(manifest.size_bytes),
                    manifest.tags.join(" "),
                    format!(
                        "{} ago",
                        output::duration(now_ms.saturating_sub(manifest.deleted_at_ms))
                    ),
                    output::duration(manifest.expires_at_ms.saturating_sub(now_ms)),
                ]);
            }
            println!("{table}");
        }
    }
    Ok(())
}

fn as_json(manifest: &DeletedManifest) -> Value {
    json!({
        "repository": manifest.repository, "digest": manifest.digest,
        "media_type": manifest.media_type, "size_bytes": manifest.size_bytes,
        "tags": manifest.tags, "deleted_at_ms": manifest.deleted_at_ms,
        "expires_at_ms": manifest.expires_at_ms,
    })
}
