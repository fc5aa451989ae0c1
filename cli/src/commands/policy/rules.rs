//! `clusterctl immutable`, `quota` and `signature`.

use std::path::PathBuf;

use clap::Subcommand;
use proto::admin::{QuotaUse, WhoAmIRequest};
use serde_json::json;

use super::{Outcome, connect, image, list, remove, save};
use crate::client::{self, CommandError, Endpoints, request};
use crate::output::{self, Format};
use crate::reference::with_tag_pattern;
use crate::small_files::read_text;

#[derive(Debug, Subcommand)]
pub(crate) enum Immutable {
    /// Prevent these tags from being moved or deleted, and their images from being deleted. Pushing the same image
    /// again still succeeds.
    Add {
        /// Repository pattern, such as 'rel/*'.
        repositories: String,
        /// Tag pattern, such as 'v*'.
        #[arg(default_value = "*")]
        tags: String,
    },
    /// List the rules.
    List,
    /// Remove a rule.
    Remove {
        /// Repository pattern of the rule.
        repositories: String,
        /// Tag pattern of the rule.
        #[arg(default_value = "*")]
        tags: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Quota {
    /// Limit the total size of the images in these repositories. A blob that several images share counts once.
    Set {
        /// Repository pattern, such as 'team/*'.
        repositories: String,
        /// Size, such as 500GiB.
        limit: String,
    },
    /// List the quotas and how much of each is used.
    List,
    /// Remove a quota.
    Remove {
        /// Repository pattern of the quota.
        repositories: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Signature {
    /// Set the keys that are trusted to sign the images of these repositories. An existing rule keeps the options that
    /// you omit.
    Set {
        /// Repository pattern, such as 'prod/*'.
        repositories: String,
        /// A PEM file with a cosign public key, or with a notation certificate or its CA. May be repeated.
        #[arg(long = "key", value_name = "FILE")]
        keys: Vec<PathBuf>,
        /// Refuse pulls of images that are not signed by one of these keys.
        #[arg(long = "require")]
        required: bool,
        /// Stop refusing unsigned images. This is the same as --unset require.
        #[arg(long, conflicts_with = "required")]
        no_require: bool,
        /// Accounts that may pull images which the rule blocks, such as robot:signer. Name your signers here,
        /// because cosign and notation read an image before they sign it.
        #[arg(long, value_name = "SUBJECT", value_delimiter = ',')]
        exempt: Vec<String>,
    },
    /// List the rules.
    List,
    /// Remove a rule.
    Remove {
        /// Repository pattern of the rule.
        repositories: String,
    },
    /// Verify an image against every rule that covers it. Exits with 1 unless all are met.
    Verify {
        /// REPOSITORY:TAG or REPOSITORY@DIGEST.
        image: String,
    },
}

pub(super) async fn immutable(
    endpoints: &Endpoints,
    format: Format,
    command: Immutable,
) -> Outcome {
    match command {
        Immutable::Add { repositories, tags } => {
            let (repositories, tags) = with_tag_pattern(repositories, tags, "*");
            save(
                endpoints,
                format,
                "immutable",
                json!({ "repositories": repositories, "tags": tags }),
            )
            .await
        }
        Immutable::List => {
            list(
                endpoints,
                format,
                "immutable",
                ["repositories", "tags", "by_owner"],
            )
            .await
        }
        Immutable::Remove { repositories, tags } => {
            let (repositories, tags) = with_tag_pattern(repositories, tags, "*");
            remove(
                endpoints,
                format,
                "immutable",
                format!("{repositories} {tags}"),
            )
            .await
        }
    }
}

pub(super) async fn quota(endpoints: &Endpoints, format: Format, command: Quota) -> Outcome {
    match command {
        Quota::Set {
            repositories,
            limit,
        } => {
            save(
                endpoints,
                format,
                "quota",
                json!({ "repositories": repositories, "limit": limit }),
            )
            .await
        }
        Quota::List => list_quotas(endpoints, format).await,
        Quota::Remove { repositories } => remove(endpoints, format, "quota", repositories).await,
    }
}

/// Lists the quotas. A caller who is not an owner, auditor or administrator gets only those that limit their pushes.
async fn list_quotas(endpoints: &Endpoints, format: Format) -> Outcome {
    let caller = client::access(endpoints)
        .await?
        .who_am_i(request(WhoAmIRequest {}))
        .await?
        .into_inner();
    if caller.is_admin
        || caller.is_auditor
        || !caller.owns.is_empty()
        || caller.principal.is_empty()
    {
        return list(
            endpoints,
            format,
            "quota",
            ["repositories", "limit", "status"],
        )
        .await;
    }
    let row = |one: &QuotaUse| {
        [
            one.repositories.clone(),
            output::size(one.limit_bytes),
            output::size(one.used_bytes),
        ]
    };
    output::list(
        format,
        &caller.quotas,
        ["REPOSITORIES", "LIMIT", "USED"],
        row,
        |one| json!(one),
    );
    Ok(())
}

pub(super) async fn signature(
    endpoints: &Endpoints,
    format: Format,
    command: Signature,
) -> Outcome {
    match command {
        Signature::Set {
            repositories,
            keys,
            required,
            exempt,
            ..
        } => {
            let keys = keys
                .iter()
                .map(|path| read_text(Some(path)))
                .collect::<Result<Vec<_>, _>>()?
                .join("\n");
            let entry = json!({ "repositories": repositories, "keys": keys, "required": required, "exempt": exempt });
            save(endpoints, format, "signature", entry).await
        }
        Signature::List => {
            list(
                endpoints,
                format,
                "signature",
                ["repositories", "keys", "required", "exempt", "by_owner"],
            )
            .await
        }
        Signature::Remove { repositories } => {
            remove(endpoints, format, "signature", repositories).await
        }
        Signature::Verify { image } => verify_signatures(endpoints, format, &image).await,
    }
}

async fn verify_signatures(endpoints: &Endpoints, format: Format, text: &str) -> Outcome {
    let checks = connect(endpoints)
        .await?
        .inspect(request(image(text)?))
        .await?
        .into_inner()
        .signatures;
    let row = |one: &proto::admin::SignatureCheck| {
        let state = if one.format.is_empty() {
            "not verified".to_owned()
        } else {
            format!("verified ({})", one.format)
        };
        [one.rule.clone(), state, one.signature.clone()]
    };
    crate::output::list(
        format,
        &checks,
        ["RULE", "STATE", "SIGNATURE"],
        row,
        |one| json!(one),
    );
    if checks.is_empty() {
        Err(CommandError::Refused(
            "no signature rule covers the repository, so there is no key to verify with; \
                     `manifest list` shows which images have a signature"
                .to_owned(),
        ))
    } else if checks.iter().any(|one| one.format.is_empty()) {
        Err(CommandError::Refused(
            "no trusted key has signed the image; COSE and keyless signatures do not count"
                .to_owned(),
        ))
    } else {
        Ok(())
    }
}
