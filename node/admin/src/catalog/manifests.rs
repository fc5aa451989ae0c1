//! The manifests of a repository, with or without a tag.

use std::collections::BTreeMap;

use access::Role;
use metadata::policy::{Pulls, image_name};
use metadata::query::{self, browse};
use metadata::resource::{self, Invalid};
use oci::{Digest, RepositoryName, Tag};
use proto::admin::{ListedManifest, ManifestPage};

use super::summary::Manifests;
use super::{Catalog, Query, unknown};
use crate::{Principal, Result};

const TAGS_MAX: usize = 10;

/// Pages continue after `REVISION:DIGEST`.
fn position(after: &str) -> Result<(u64, Digest)> {
    let parsed = after
        .split_once(':')
        .and_then(|(index, digest)| Some((index.parse().ok()?, Digest::parse(digest).ok()?)));
    Ok(parsed.ok_or_else(|| Invalid("after is not what a page returned".to_owned()))?)
}

impl Catalog {
    /// A page of manifests, newest first. With `untagged`, only those that no tag, index or subject needs.
    pub async fn manifests(
        &self,
        principal: &Principal,
        name: &str,
        query: Query,
        untagged: bool,
    ) -> Result<ManifestPage> {
        let name = RepositoryName::parse(name)?;
        principal.require(&name, Role::Pull)?;
        let (after, matches) = (
            query.after.as_deref().map(position).transpose()?,
            query.matcher(),
        );
        self.read(principal, move |view| {
            if !query::repository_exists(view, &name)? {
                return Err(unknown(&name));
            }
            let (mut newest, mut has_more) = (BTreeMap::new(), false);
            browse::each_manifest(view, &name, |digest, record| {
                let at = (record.pushed_at.0, digest);
                if (!untagged || record.unneeded_since.is_some())
                    && after.is_none_or(|after| at < after)
                    && matches(&digest.to_string())
                {
                    newest.insert(at, record.unneeded_since);
                    if newest.len() > query.limit() {
                        has_more = newest.pop_first().is_some();
                    }
                }
            })?;
            let next = newest
                .keys()
                .next()
                .filter(|_| has_more)
                .map(|(index, digest)| format!("{index}:{digest}"));
            let (now, mut reader, mut manifests) = (
                query::time(view)?.0,
                Manifests::new(view, &name),
                Vec::new(),
            );
            for ((_, digest), since) in newest.into_iter().rev() {
                manifests.push(ListedManifest {
                    digest: digest.to_string(),
                    tags: browse::tags_of(view, &name, &digest, TAGS_MAX)?
                        .iter()
                        .map(Tag::to_string)
                        .collect(),
                    image: reader.summary(&digest)?,
                    untagged_ms: since.map(|since| now.0.saturating_sub(since.0)),
                    pulled_unix_ms: resource::get::<Pulls>(view, &image_name(&name, &digest))?
                        .map(|pull| pull.body.unix_ms),
                });
            }
            Ok(ManifestPage { manifests, next })
        })
        .await
    }
}
