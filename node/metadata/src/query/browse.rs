//! Queries for browsing the registry: sizes, searches, and tags with their times.

use std::ops::ControlFlow;

use oci::{Digest, RepositoryName, Tag};

use super::usage::BlobLookups;
use super::{
    BlobRecord, DeletedManifestRecord, ManifestRecord, Referrer, TagChange, TagRecord, repository,
};
use crate::codec::{self, CodecError, Record};
use crate::ids::{LogIndex, RepositoryId, Timestamp};
use crate::key::{self, Reader, Table};
use crate::scan;
use crate::view::{MetadataView, ViewError};

/// The counts and sizes of a repository's content.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The number of tags.
    pub tags: u64,
    /// The number of manifests that are not deleted.
    pub manifests: u64,
    /// The number of live manifests that no tag, index or subject needs.
    pub untagged: u64,
    /// The number of deleted manifests that can be restored, not counting scan reports that the scanner has replaced.
    pub deleted_manifests: u64,
    /// The number of blobs that the repository links.
    pub blobs: u64,
    /// The total size of the repository's manifests and blobs, in bytes.
    pub total_bytes: u64,
    /// The total size in bytes, not counting blobs that another repository also links.
    pub unique_bytes: u64,
    /// When the newest tag was set.
    pub pushed_at: Option<Timestamp>,
    /// The principal that set the newest tag, or an empty string if it is unknown.
    pub pushed_by: String,
}

/// A page of items, with the name after which the next page starts, if there is one.
pub type Page<T> = (Vec<T>, Option<String>);

/// Computes the usage of each repository by reading all of its tags, manifests and links. The usage of an unknown
/// repository is `None`.
pub fn usage(
    view: &dyn MetadataView,
    names: &[RepositoryName],
) -> Result<Vec<Option<Usage>>, ViewError> {
    let (mut usages, mut blobs) = (vec![None; names.len()], BlobLookups::default());
    let mut sizes = vec![(0, 0); names.len()];
    let mut add = |at: usize, blob: &BlobRecord| {
        let links: u64 = blob.rules.iter().map(|rule| rule.links).sum();
        sizes[at].0 += blob.size_bytes;
        sizes[at].1 += if links == 1 { blob.size_bytes } else { 0 };
    };
    for (at, name) in names.iter().enumerate() {
        usages[at] = usage_without_blob_sizes(view, name, |digest| {
            blobs.add(digest, at);
            if blobs.is_full() {
                blobs.read(view, &mut add)?;
            }
            Ok(())
        })?;
    }
    blobs.read(view, add)?;
    for (usage, (total_bytes, unique_bytes)) in usages.iter_mut().zip(sizes) {
        if let Some(usage) = usage {
            usage.total_bytes += total_bytes;
            usage.unique_bytes += unique_bytes;
        }
    }
    Ok(usages)
}

/// Counts a repository's content and the bytes of its manifests. Calls `visit_blob` for each blob that it links.
fn usage_without_blob_sizes(
    view: &dyn MetadataView,
    name: &RepositoryName,
    mut visit_blob: impl FnMut(&Digest) -> Result<(), ViewError>,
) -> Result<Option<Usage>, ViewError> {
    let Some(id) = repository(view, name)? else {
        return Ok(None);
    };
    let (mut usage, mut newest) = (Usage::default(), None::<(LogIndex, Tag)>);
    let tags = each(view, Table::Tag, id, |key, value| {
        let index = TagRecord::decode(key, value)?.index;
        if newest.as_ref().is_none_or(|(newest, _)| *newest < index) {
            newest = Some((index, codec::tag(name_of_tag(key)?)?));
        }
        Ok(())
    })?;
    let manifests = each(view, Table::Manifest, id, |key, value| {
        let record = ManifestRecord::decode(key, value)?;
        usage.total_bytes += record.size_bytes;
        usage.untagged += u64::from(record.unneeded_since.is_some());
        Ok(())
    })?;
    usage.unique_bytes = usage.total_bytes;
    let blobs = each(view, Table::Link, id, |key, _| {
        visit_blob(&digest_of(Table::Link, key)?)
    })?;
    if let Some((index, tag)) = newest
        && let Some(change) = tag_change(view, name, &tag, index)?
    {
        (usage.pushed_at, usage.pushed_by) = (Some(change.proposed_at), change.subject);
    }
    let mut deleted_manifests = 0;
    each(view, Table::DeletedManifest, id, |key, value| {
        let record = DeletedManifestRecord::decode(key, value)?;
        deleted_manifests += u64::from(!record.is_replaced_report());
        Ok(())
    })?;
    Ok(Some(Usage {
        tags,
        manifests,
        deleted_manifests,
        blobs,
        ..usage
    }))
}

/// Returns a page of the repositories that start with one of `prefixes` and match `is_wanted`, in name order.
/// Repositories without a manifest are included only if `with_empty` is true.
pub fn repositories(
    view: &dyn MetadataView,
    prefixes: &[&str],
    after: Option<&str>,
    limit: usize,
    with_empty: bool,
    is_wanted: impl Fn(&RepositoryName) -> bool,
) -> Result<Page<RepositoryName>, ViewError> {
    search(
        view,
        &key::table(Table::Repository),
        prefixes,
        after,
        limit,
        |text, key, value| {
            let name = RepositoryName::parse(text).map_err(|_| CodecError::Key)?;
            if !is_wanted(&name) {
                return Ok(None);
            }
            let id = crate::record::RepositoryRecord::decode(key, value)?.id;
            let is_shown = with_empty
                || scan::first_key(view, &key::of_repository(Table::Manifest, id))?.is_some();
            Ok(is_shown.then_some(name))
        },
    )
}

/// Returns a page of the tags that match `is_wanted`, in name order. Returns `None` if the repository is unknown.
pub fn tags(
    view: &dyn MetadataView,
    name: &RepositoryName,
    after: Option<&str>,
    limit: usize,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Option<Page<(Tag, TagRecord)>>, ViewError> {
    let Some(id) = repository(view, name)? else {
        return Ok(None);
    };
    let select = |text: &str, key: &[u8], value: &[u8]| {
        let decode = || Ok((codec::tag(text)?, TagRecord::decode(key, value)?));
        is_wanted(text).then(decode).transpose()
    };
    search(
        view,
        &key::of_repository(Table::Tag, id),
        &[""],
        after,
        limit,
        select,
    )
    .map(Some)
}

/// Returns the time at which the log entry at `index` set the tag.
pub fn tag_set_at(
    view: &dyn MetadataView,
    name: &RepositoryName,
    tag: &Tag,
    index: LogIndex,
) -> Result<Option<Timestamp>, ViewError> {
    Ok(tag_change(view, name, tag, index)?.map(|change| change.proposed_at))
}

/// Returns the change that the log entry at `index` made to the tag.
pub fn tag_change(
    view: &dyn MetadataView,
    name: &RepositoryName,
    tag: &Tag,
    index: LogIndex,
) -> Result<Option<TagChange>, ViewError> {
    let Some(id) = repository(view, name)? else {
        return Ok(None);
    };
    scan::load(view, &key::tag_change(id, tag, index))
}

/// Returns up to `limit` tags that point to a manifest.
pub fn tags_of(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
    limit: usize,
) -> Result<Vec<Tag>, ViewError> {
    let Some(id) = repository(view, name)? else {
        return Ok(Vec::new());
    };
    let prefix = key::tags_of(id, digest);
    scan::page(view, &prefix, None, limit, |key, _| {
        Ok(Some(codec::tag(suffix(key, &prefix)?)?))
    })
}

/// Returns a page of the manifests of a repository, in digest order.
pub fn manifests(
    view: &dyn MetadataView,
    name: &RepositoryName,
    after: Option<&Digest>,
    limit: usize,
) -> Result<Vec<Digest>, ViewError> {
    let Some(id) = repository(view, name)? else {
        return Ok(Vec::new());
    };
    let (prefix, after) = (
        key::of_repository(Table::Manifest, id),
        after.map(|after| key::manifest(id, after)),
    );
    scan::page(view, &prefix, after.as_deref(), limit, |key, _| {
        Ok(Some(digest_of(Table::Manifest, key)?))
    })
}

/// A manifest that is attached to another manifest, such as a signature.
pub enum Attached {
    /// The manifest is attached through a tag such as `sha256-DIGEST.sig`.
    Tag(Tag, Digest),
    /// The manifest is attached through its `subject` field.
    Referrer(Referrer),
}

/// Visits up to `limit` attached tags and up to `limit` referrers of `subject`. They are loaded one at a time, because
/// annotations may be large.
pub fn each_attachment(
    view: &dyn MetadataView,
    name: &RepositoryName,
    subject: &Digest,
    limit: usize,
    mut visit: impl FnMut(Attached),
) -> Result<(), ViewError> {
    let Some(id) = repository(view, name)? else {
        return Ok(());
    };
    scan::page(
        view,
        &key::tag_text(id, &format!("{}.", Tag::fallback(subject))),
        None,
        limit,
        |key, value| {
            visit(Attached::Tag(
                codec::tag(name_of_tag(key)?)?,
                TagRecord::decode(key, value)?.digest,
            ));
            Ok(Some(()))
        },
    )?;
    scan::page(
        view,
        &key::referrers(id, subject),
        None,
        limit,
        |key, value| {
            visit(Attached::Referrer(Referrer::decode(key, value)?));
            Ok(Some(()))
        },
    )
    .map(drop)
}

/// Visits every manifest of a repository.
pub fn each_manifest(
    view: &dyn MetadataView,
    name: &RepositoryName,
    mut visit: impl FnMut(Digest, ManifestRecord),
) -> Result<(), ViewError> {
    let Some(id) = repository(view, name)? else {
        return Ok(());
    };
    each(view, Table::Manifest, id, |key, value| {
        visit(
            digest_of(Table::Manifest, key)?,
            ManifestRecord::decode(key, value)?,
        );
        Ok(())
    })
    .map(drop)
}

/// Visits the keys of one repository in a table, and counts them.
fn each(
    view: &dyn MetadataView,
    table: Table,
    id: RepositoryId,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), ViewError>,
) -> Result<u64, ViewError> {
    let mut count = 0;
    scan::visit(
        view,
        &key::of_repository(table, id),
        None,
        &mut |key, value| {
            count += 1;
            visit(key, value).map(ControlFlow::Continue)
        },
    )?;
    Ok(count)
}

/// Returns a page of the keys that consist of `base` followed by a name. It reads one extra match to find out whether
/// another page follows.
fn search<T>(
    view: &dyn MetadataView,
    base: &[u8],
    prefixes: &[&str],
    after: Option<&str>,
    limit: usize,
    mut select: impl FnMut(&str, &[u8], &[u8]) -> Result<Option<T>, ViewError>,
) -> Result<Page<T>, ViewError> {
    let mut prefixes = prefixes.to_vec();
    prefixes.sort_unstable();
    prefixes.dedup_by(|longer, shorter| longer.starts_with(*shorter));
    let key_of = |name: &str| [base, name.as_bytes()].concat();
    let (mut found, after) = (Vec::new(), after.map(key_of));
    for prefix in prefixes {
        let page = scan::page(
            view,
            &key_of(prefix),
            after.as_deref(),
            limit + 1 - found.len(),
            |key, value| {
                let name = suffix(key, base)?;
                Ok(select(name, key, value)?.map(|item| (name.to_owned(), item)))
            },
        );
        found.extend(page?);
    }
    let has_more = found.len() > limit;
    found.truncate(limit);
    let next = found
        .last()
        .filter(|_| has_more)
        .map(|(name, _)| name.clone());
    Ok((found.into_iter().map(|(_, item)| item).collect(), next))
}

fn suffix<'k>(key: &'k [u8], prefix: &[u8]) -> Result<&'k str, CodecError> {
    key.strip_prefix(prefix)
        .and_then(|rest| std::str::from_utf8(rest).ok())
        .ok_or(CodecError::Key)
}

fn name_of_tag(key: &[u8]) -> Result<&str, CodecError> {
    let mut parts = Reader::new(Table::Tag, key)?;
    parts.number()?;
    parts.text()
}

fn digest_of(table: Table, key: &[u8]) -> Result<Digest, CodecError> {
    let mut parts = Reader::new(table, key)?;
    parts.number()?;
    parts.digest()
}
