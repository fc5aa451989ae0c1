//! Looks up rules by repository pattern, and declares the kinds of resources that `apply` itself reads or writes.

mod copies;

use oci::{Digest, RepositoryName, Tag, glob_matches};
use proto::resource::{
    Description, ImmutableRule, LastPull, Quota, QuotaBlob, QuotaUsage, Readme, Release,
    ScanResult, ScanSource, ScanStatus,
};

pub use self::copies::repositories_with;
use crate::feature_level::{self, ATTACHMENT_TAGS_LEVEL};
use crate::ids::{LogIndex, NodeId};
use crate::resource::{self, Invalid, Kind, Stored};
use crate::view::{MetadataView, ViewError};
use crate::{key, query, scan};

const DESCRIPTION_MAX_CHARS: usize = 500;
/// The maximum size of a repository's README.
pub const README_MAX_BYTES: usize = 64 << 10;

/// Declares a kind of resource whose body contains no secrets, and so needs no redaction.
#[macro_export]
macro_rules! plain_kind {
    ($(#[$doc:meta])* $visibility:vis $kind:ident($body:ty) = $name:literal $(, $($item:item)+)?) => {
        $(#[$doc])*
        $visibility struct $kind;

        impl $crate::resource::Kind for $kind {
            type Body = $body;
            const NAME: &'static str = $name;
            $($($item)+)?

            fn redact(body: $body) -> $body {
                body
            }
        }
    };
}

plain_kind! {
    /// Immutable tags, named by their repository pattern and their tag pattern.
    pub Immutables(ImmutableRule) = "immutable",
    fn spares_scan_database(rule: &ImmutableRule) -> bool {
        rule.by_owner
    }
}
plain_kind! {
    /// Quotas, by repository pattern.
    pub Quotas(Quota) = "quota",
    fn summary(body: &Quota) -> String {
        format!("{} bytes", body.limit_bytes)
    }
}
plain_kind! {
    /// The usage of each quota, keyed by [`quota_id`].
    pub QuotaUsages(QuotaUsage) = "quota-usage", const IS_BOOKKEEPING: bool = true;
}
plain_kind! {
    pub(crate) QuotaBlobs(QuotaBlob) = "quota-blob", const IS_BOOKKEEPING: bool = true;
}
plain_kind! {
    /// The time at which each manifest was last pulled, keyed by [`image_name`].
    pub Pulls(LastPull) = "pull", const IS_BOOKKEEPING: bool = true;
}
plain_kind! {
    /// Results of vulnerability scans, by [`image_name`].
    pub ScanResults(ScanResult) = "scan-result", const IS_BOOKKEEPING: bool = true;
}
plain_kind! {
    /// The times and errors of rescans that left the findings unchanged, by [`image_name`].
    pub ScanStatuses(ScanStatus) = "scan-status",
    const IS_BOOKKEEPING: bool = true;
    const FEATURE_LEVEL: u32 = crate::feature_level::SCAN_STATUS_LEVEL;
}
plain_kind! {
    /// The repository that holds the database of each node's scanner, keyed by node ID.
    pub ScanSources(ScanSource) = "scan-source",
    const FEATURE_LEVEL: u32 = feature_level::CLOSED_LEVEL;
    fn summary(body: &ScanSource) -> String {
        body.repository.clone()
    }
}
plain_kind! {
    /// Repository descriptions, keyed by repository name. Garbage collection removes a description together with its
    /// repository.
    pub Descriptions(Description) = "description",
    fn validate(name: &str, body: &Description) -> Result<(), Invalid> {
        RepositoryName::parse(name).map_err(|error| Invalid(error.to_string()))?;
        if body.text.chars().count() > DESCRIPTION_MAX_CHARS || body.text.contains(char::is_control) {
            return Err(Invalid(format!("the description is too long or contains a control character; use one line of at \
                 most {DESCRIPTION_MAX_CHARS} characters")));
        }
        Ok(())
    }
}
plain_kind! {
    /// READMEs, keyed by repository name. Garbage collection removes a README together with its repository.
    pub Readmes(Readme) = "readme",
    const FEATURE_LEVEL: u32 = feature_level::FIGURES_LEVEL;
    fn validate(_: &str, body: &Readme) -> Result<(), Invalid> {
        if body.text.len() > README_MAX_BYTES {
            return Err(Invalid(format!("the README is too long; it may have at most {} KiB", README_MAX_BYTES >> 10)));
        }
        Ok(())
    }
}
plain_kind! {
    /// Releases, by name.
    pub Releases(Release) = "release",
    fn team(release: &Release) -> &str {
        &release.team
    }
    fn summary(release: &Release) -> String {
        let tags = release.rewind.as_ref().map_or(release.tags.len() as u64, |rewind| rewind.moved_tags);
        format!("{tags} tags{}", if release.is_rolled_back { ", rolled back" } else { "" })
    }
}

/// Returns the name for a resource that describes one manifest. The digest comes first, so that the records of the same
/// manifest in different repositories sort together.
pub fn image_name(repository: &RepositoryName, digest: &Digest) -> String {
    format!("{digest} {repository}")
}

/// The inverse of [`image_name`].
pub fn parse_image_name(name: &str) -> Option<(RepositoryName, Digest)> {
    let (digest, repository) = name.split_once(' ')?;
    Some((
        RepositoryName::parse(repository).ok()?,
        Digest::parse(digest).ok()?,
    ))
}

/// Returns the ID of a quota's usage record. It includes the log index of the quota's creation, so a quota that is
/// removed and set again is counted from scratch.
pub fn quota_id(quota: &Stored<Quota>) -> String {
    quota_id_of(quota.created, &quota.name)
}

/// Builds a quota ID. It includes the pattern, because one log entry may create several quotas. The ID never contains a
/// space.
pub(crate) fn quota_id_of(created: LogIndex, repositories: &str) -> String {
    format!("{created}:{repositories}")
}

/// Returns true if at least 90% of a quota is used. At that point, the quota's owners get a warning. A quota with a
/// limit of 0 never counts as nearly full, because such a limit is set on purpose to make repositories read-only.
/// `apply` uses this function, so changing it needs a new feature level.
pub fn is_nearly_full(used_bytes: u64, limit_bytes: u64) -> bool {
    limit_bytes > 0 && used_bytes >= limit_bytes - limit_bytes / 10
}

/// True if the quota with this ID counts the blob already.
pub fn is_counted(view: &dyn MetadataView, id: &str, digest: &Digest) -> Result<bool, ViewError> {
    Ok(scan::first_key(
        view,
        &key::resource(QuotaBlobs::NAME, &format!("{id} {digest} ")),
    )?
    .is_some())
}

/// Splits a rule's name into its repository pattern and its tag pattern.
pub fn patterns(rule: &str) -> (&str, &str) {
    rule.split_once(' ').unwrap_or((rule, "*"))
}

/// Returns the rules of kind `K` whose patterns match a repository.
///
/// A lookup takes a few seeks, however many rules there are. Each step reads the first rule that starts with a prefix
/// of the repository name. If that rule also matches the next characters of the name, the search skips those
/// characters. No other rule can have a wildcard there, because it would have sorted first: a space and `*` sort before
/// every character of a repository name.
pub fn matching<K: Kind>(
    view: &dyn MetadataView,
    repository: &RepositoryName,
) -> Result<Vec<Stored<K::Body>>, ViewError> {
    let (name, mut found, mut shared) = (repository.as_str(), Vec::new(), 0);
    while shared <= name.len()
        && let Some(first) = resource::list::<K>(view, &name[..shared], None, 1)?.pop()
    {
        shared = first
            .name
            .bytes()
            .zip(name.bytes())
            .take_while(|(a, b)| a == b)
            .count();
        if first
            .name
            .as_bytes()
            .get(shared)
            .is_none_or(|next| *next <= b'*')
        {
            found.extend(resource::list::<K>(
                view,
                &format!("{}*", &name[..shared]),
                None,
                usize::MAX,
            )?);
            if shared == name.len() {
                found.extend(resource::get::<K>(view, name)?);
                found.extend(resource::list::<K>(
                    view,
                    &format!("{name} "),
                    None,
                    usize::MAX,
                )?);
            }
        }
        shared += 1;
    }
    found.retain(|rule| glob_matches(patterns(&rule.name).0, name));
    let spares = |rule: &Stored<K::Body>| K::spares_scan_database(&rule.body);
    if found.iter().any(spares) && scan_databases(view)?.iter().any(|one| one == name) {
        found.retain(|rule| !spares(rule));
    }
    Ok(found)
}

/// Returns the repositories from which the members' scanners read their database.
pub fn scan_databases(view: &dyn MetadataView) -> Result<Vec<String>, ViewError> {
    let mut repositories = Vec::new();
    for source in resource::list::<ScanSources>(view, "", None, usize::MAX)? {
        if !query::is_removed(view, NodeId(source.name.parse().unwrap_or(0)))? {
            repositories.push(source.body.repository);
        }
    }
    Ok(repositories)
}

/// Splits a referrers fallback tag or a cosign tag into the subject's digest and the suffix.
pub fn attachment(tag: &Tag) -> Option<(Digest, &str)> {
    tag.attachment()
}

/// Returns the rules among `rules` that make `tag` immutable. Cosign's tags are never immutable, because each new
/// signature moves them.
pub(crate) fn immutable_rules<'r>(
    rules: &'r [Stored<ImmutableRule>],
    tag: &Tag,
) -> impl Iterator<Item = &'r Stored<ImmutableRule>> {
    rules.iter().filter(move |rule| {
        glob_matches(patterns(&rule.name).1, tag.as_str()) && tag.attachment().is_none()
    })
}

/// Returns true if a client with the role `create` may move `tag`. This is allowed for the tags of attachments, because
/// each new signature or attestation moves such a tag. Immutability rules skip the same tags.
pub fn may_move_on_create(view: &dyn MetadataView, tag: &Tag) -> Result<bool, ViewError> {
    Ok(tag.attachment().is_some() && feature_level::is_active(view, ATTACHMENT_TAGS_LEVEL)?)
}

/// Returns true if `tag` holds attachments, such as signatures, in a repository with an immutability rule. Removing one
/// of them needs the role `maintain`, because it could make an immutable tag unpullable.
pub fn guards_attachments(
    view: &dyn MetadataView,
    name: &RepositoryName,
    tag: &Tag,
) -> Result<bool, ViewError> {
    Ok(tag.attachment().is_some() && !matching::<Immutables>(view, name)?.is_empty())
}

/// Returns the name of the first rule among `rules` that makes `tag` immutable.
pub fn immutable_by<'r>(rules: &'r [Stored<ImmutableRule>], tag: &Tag) -> Option<&'r str> {
    let rule = immutable_rules(rules, tag).next()?;
    Some(&rule.name)
}

/// Returns the first rule of kind `K` that overlaps `pattern` and matches `is_wanted`.
///
/// Two patterns can overlap only if one pattern's literal prefix starts with the other pattern's literal prefix. The
/// search uses this fact to avoid reading unrelated rules.
pub fn find_overlapping<K: Kind>(
    view: &dyn MetadataView,
    pattern: &str,
    is_wanted: impl Fn(&Stored<K::Body>) -> bool,
) -> Result<Option<Stored<K::Body>>, ViewError> {
    const PAGE: usize = 16;
    let start = pattern.split('*').next().unwrap_or_default();
    let shorter = start
        .char_indices()
        .map(|(end, _)| format!("{}*", &start[..end]));
    for prefix in shorter.chain([start.to_owned()]) {
        let mut after = None;
        loop {
            let page = resource::list::<K>(view, &prefix, after.as_deref(), PAGE)?;
            after = page.get(PAGE - 1).map(|last| last.name.clone());
            let overlaps =
                |rule: &Stored<K::Body>| oci::globs_overlap(pattern, patterns(&rule.name).0);
            if let Some(found) = page
                .into_iter()
                .find(|rule| overlaps(rule) && is_wanted(rule))
            {
                return Ok(Some(found));
            } else if after.is_none() {
                break;
            }
        }
    }
    Ok(None)
}
