//! Searches all repositories for images, by name, tag, digest or source commit.

use access::Role;
use metadata::query::{self, browse, search};
use metadata::resource::Invalid;
use metadata::view::MetadataView;
use oci::{Digest, DigestPrefix, RepositoryName, Tag, TypedImage, glob_matches};
use proto::admin::{FindImagesRequest, FoundImage, FoundImages, NameKind, ReadNameRequest};

use super::commits::Built;
use super::repositories::matcher;
use super::versions::{self, Firsts, VersionKey};
use super::{Catalog, is_attached};
use crate::governance::users_of::each_user;
use crate::names::Reader;
use crate::{Principal, Result, plan};

const PAGE_MAX: usize = 1000;
const COVERAGE: &str = "the search covers the names, tags, digests and source commits of the images that you may \
    pull, but not their other labels. Give at least 12 digits of a digest, or 7 of a commit; * is the only \
    wildcard. To find the images that are built on a base image, search for the digest of the base image's last \
    layer";
const REPOSITORIES_AT_ONCE: usize = 1000;

/// The sort key of an image within its repository. The flag puts untagged images last.
type Position = (bool, VersionKey);

/// An image that matches the search.
struct Hit {
    tag: Option<Tag>,
    digest: Digest,
    /// The value of [`FoundImage::matched`].
    matched: &'static str,
}

/// A parsed search.
struct Search {
    /// The pattern that the whole repository name must match. `None` if every repository is searched.
    repository: Option<String>,
    /// The pattern that the whole tag must match, in lower case.
    tag: Option<String>,
    /// The text to look for in both repository names and tags. `None` if the search text includes a tag or a digest.
    word: Option<String>,
    digest: Option<DigestPrefix>,
    /// The blobs and platform manifests whose digests start with `digest`.
    referenced: Vec<Digest>,
    built: Built,
    by_version: bool,
    omits_names: bool,
}

impl Search {
    fn new(
        view: &dyn MetadataView,
        text: &str,
        request: &FindImagesRequest,
        built: Built,
    ) -> Result<Search> {
        let image = TypedImage::parse(text);
        let (name, is_word) = (image.name(), image.tag.is_none() && image.digest.is_none());
        let digest = DigestPrefix::parse(image.digest.as_deref().unwrap_or(text));
        if image.digest.is_some() && digest.is_none() {
            let problem = "invalid digest: give at least its first 12 hexadecimal digits";
            return Err(Invalid(problem.to_owned()).into());
        } else if text.is_empty() {
            let problem = "the search text is empty; give a name, a tag or a digest";
            return Err(Invalid(problem.to_owned()).into());
        }
        let referenced = digest
            .as_ref()
            .map(|prefix| search::referenced_with_prefix(view, prefix));
        Ok(Search {
            repository: Some(name.clone()).filter(|name| !is_word && !name.is_empty()),
            tag: image.tag.map(|tag| {
                if tag.is_empty() {
                    "*".to_owned()
                } else {
                    tag.to_lowercase()
                }
            }),
            word: is_word.then_some(name),
            digest,
            referenced: referenced.transpose()?.unwrap_or_default(),
            built,
            by_version: request.by_version,
            omits_names: request.omits_names,
        })
    }

    /// Returns true if the search includes this repository. The search text may omit the leading components of the
    /// name, so `api:v1` also searches `shop/api`.
    fn covers(&self, name: &str) -> bool {
        self.repository.as_ref().is_none_or(|pattern| {
            glob_matches(pattern, name) || glob_matches(&format!("*/{pattern}"), name)
        })
    }

    /// Returns the sort key of a tag or, for an untagged image, of its digest.
    fn position(&self, reference: &str) -> Position {
        (
            reference.contains(':'),
            versions::key(reference, self.by_version),
        )
    }

    /// Returns the first `limit` matching images of a repository that sort after the tag or digest `after`.
    fn hits(
        &self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<Hit>> {
        let mut firsts = Firsts::new(after.map(|after| self.position(after)), limit);
        let mut offer = |tag: Option<Tag>, digest: Digest, matched| {
            let reference = tag
                .as_ref()
                .map_or_else(|| digest.to_string(), Tag::to_string);
            firsts.offer(
                self.position(&reference),
                Hit {
                    tag,
                    digest,
                    matched,
                },
            );
        };
        if let Some(prefix) = &self.digest {
            let own = search::manifests_with_prefix(view, name, prefix)?;
            for root in &own {
                each_user(view, name, *root, |tag, digest| {
                    offer(
                        tag,
                        digest,
                        if digest == *root {
                            "digest"
                        } else {
                            "platform"
                        },
                    );
                })?;
            }
            for root in self.referenced.iter().filter(|one| !own.contains(one)) {
                let is_blob = query::blob(view, root)?.is_some();
                each_user(view, name, *root, |tag, digest| {
                    offer(tag, digest, if is_blob { "layer" } else { "platform" });
                })?;
            }
        }
        for root in self.built.manifests.get(name).into_iter().flatten() {
            each_user(view, name, *root, |tag, digest| {
                offer(tag, digest, "commit")
            })?;
        }
        if let Some(pattern) = &self.tag {
            plan::each_tag(view, name, |tag, digest| {
                if glob_matches(pattern, &tag.as_str().to_lowercase()) && is_shown(&tag, pattern) {
                    offer(Some(tag), digest, "tag");
                }
            })?;
        } else if let Some(word) = &self.word {
            let matches = matcher(word);
            let is_named = !self.omits_names && matches(name.as_str());
            // A tag cannot contain a slash, so a word with a slash can only match the repository's name.
            if is_named || !word.contains('/') {
                plan::each_tag(view, name, |tag, digest| {
                    let is_tagged = matches(tag.as_str());
                    if (is_named || is_tagged) && is_shown(&tag, word) {
                        offer(Some(tag), digest, if is_tagged { "tag" } else { "name" });
                    }
                })?;
            }
        }
        Ok(firsts.into_values())
    }
}

/// Returns false for the tag of a signature or another attachment, unless the search asks for such tags.
fn is_shown(tag: &Tag, search: &str) -> bool {
    !is_attached(tag.as_str()) || search.starts_with("sha256-")
}

fn describe(reader: &Reader<'_>, name: &RepositoryName, hit: &Hit) -> Result<FoundImage> {
    let (view, mut pushed) = (reader.view, None);
    if let Some(tag) = &hit.tag
        && let Some(record) = query::tag(view, name, tag)?
    {
        pushed = browse::tag_change(view, name, tag, record.index)?;
    }
    Ok(FoundImage {
        repository: name.to_string(),
        tag: hit.tag.as_ref().map(Tag::to_string).unwrap_or_default(),
        digest: hit.digest.to_string(),
        pushed_unix_ms: pushed.as_ref().map(|change| change.proposed_at.0),
        pushed_by: reader
            .caller
            .shown_account(pushed.map(|change| change.subject).unwrap_or_default()),
        matched: hit.matched.to_owned(),
    })
}

/// Returns up to `limit` images that sort after `cursor`. The cursor has the form `REPOSITORY TAG` or
/// `REPOSITORY DIGEST`.
fn images(
    reader: &Reader<'_>,
    search: &Search,
    cursor: Option<&str>,
    limit: usize,
) -> Result<Vec<FoundImage>> {
    let invalid =
        || Invalid("invalid cursor: use the `next` value of the previous page".to_owned());
    let cursor = cursor.map(|cursor| cursor.split_once(' ').ok_or_else(invalid));
    let (first, mut after) = cursor.transpose()?.unzip();
    let covered = |after: Option<&str>| {
        reader.repositories("", after, REPOSITORIES_AT_ONCE, |name| search.covers(name))
    };
    let mut names = match first {
        Some(name) => vec![RepositoryName::parse(name)?],
        None => covered(None)?,
    };
    let mut found = Vec::new();
    while let Some(last) = names.last().cloned() {
        for name in &names {
            let after = after.take();
            if reader.caller.require(name, Role::Pull).is_err() || !search.covers(name.as_str()) {
                continue;
            }
            for hit in search.hits(reader.view, name, after, limit - found.len())? {
                found.push(describe(reader, name, &hit)?);
            }
            if found.len() == limit {
                return Ok(found);
            }
        }
        names = covered(Some(last.as_str()))?;
    }
    Ok(found)
}

fn find(reader: &Reader<'_>, request: &FindImagesRequest, built: Built) -> Result<FoundImages> {
    let reading = reader.read(&ReadNameRequest {
        text: request.text.clone(),
        kind: NameKind::Pattern.into(),
        host: request.host.clone(),
        ..ReadNameRequest::default()
    })?;
    let search = Search::new(reader.view, &reading.name, request, built)?;
    let limit = (request.limit as usize).clamp(1, PAGE_MAX);
    let mut page = FoundImages {
        images: images(reader, &search, request.after.as_deref(), limit + 1)?,
        notes: reading.notes,
        ..FoundImages::default()
    };
    // What a search by commit leaves out does not matter if the text turned out to be a digest.
    let is_digest = |one: &FoundImage| matches!(&*one.matched, "digest" | "platform" | "layer");
    if !page.images.iter().any(is_digest) {
        page.notes.extend(search.built.notes);
    }
    if page.images.len() > limit {
        page.images.pop();
        page.next = page.images.last().map(|last| {
            let reference = if last.tag.is_empty() {
                &last.digest
            } else {
                &last.tag
            };
            format!("{} {reference}", last.repository)
        });
    } else if page.images.is_empty() && request.after.is_none() {
        page.suggestion = reader.nearest_image(&reading.name)?.unwrap_or_default();
        if reading.name.to_uppercase().starts_with("CVE-") {
            let note = "to find a vulnerability, run `clusterctl scan find`, or use the page Vulnerabilities";
            page.notes.push(note.to_owned());
        }
        // Omit the note for the web UI, which sets `omits_names`. The UI lists matching repository names separately,
        // and has its own text for an empty result.
        page.notes
            .extend((!request.omits_names).then(|| COVERAGE.to_owned()));
    } else if !request.omits_names {
        page.notes.extend(reader.caller.narrowed_search());
    }
    Ok(page)
}

impl Catalog {
    /// Returns a page of the live images that match a search, from the repositories that the principal may pull from.
    #[crate::boxed]
    pub async fn find(
        &self,
        principal: &Principal,
        request: FindImagesRequest,
    ) -> Result<FoundImages> {
        principal.require_catalog()?;
        let built = self.built_from(principal, &request.text).await?;
        let (catalog, caller) = (self.clone(), principal.clone());
        self.read(principal, move |view| {
            find(&catalog.names(view, &caller), &request, built)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use metadata::command::{Command, DeleteManifest};
    use metadata::testing::images::Images;

    use super::*;

    fn state() -> Images {
        let mut state = Images::new("shop/api");
        state.push(state.image("amd64", &["base"], &[]));
        state.push(state.index("index", &["amd64"], &["1.9", "1.10"]));
        state.push(state.image("loose", &["base"], &[]));
        state.push(state.image("gone", &["base"], &["old"]));
        state.apply(Command::DeleteManifest(DeleteManifest {
            repository: state.name.clone(),
            digest: Images::digest("gone"),
        }));
        state.name = RepositoryName::parse("shop/api-docs").unwrap();
        state.push(state.image("docs", &["base"], &["1.10", "main-1a2b3c4"]));
        state
    }

    /// Reads all pages, and returns `REPOSITORY:TAG MATCH` for each image.
    fn found(text: &str, by_version: bool) -> String {
        let reader = Reader {
            view: &state().log.snapshot(),
            caller: &Principal::Operator,
            cache: None,
        };
        let mut request = FindImagesRequest {
            text: text.to_owned(),
            limit: 2,
            by_version,
            ..FindImagesRequest::default()
        };
        let mut images = Vec::new();
        loop {
            let page = find(&reader, &request, Built::default()).unwrap();
            let show =
                |one: &FoundImage| format!("{}:{} {}", &one.repository[5..], one.tag, one.matched);
            images.extend(page.images.iter().map(show));
            request.after = page.next;
            if request.after.is_none() {
                return images.join(", ");
            }
        }
    }

    #[test]
    fn a_name_or_a_tag_finds_tags() {
        for (text, expected) in [
            ("docs", "api-docs:1.10 name, api-docs:main-1a2b3c4 name"),
            ("1.10", "api:1.10 tag, api-docs:1.10 tag"),
            ("1A2B3C4", "api-docs:main-1a2b3c4 tag"),
            ("shop/api:1.10", "api:1.10 tag"),
            ("api:1.*", "api:1.10 tag, api:1.9 tag"),
            ("shop/api:1", ""),
            ("old", ""),
        ] {
            assert_eq!(found(text, false), expected, "{text}");
        }
        assert_eq!(
            found("*:1.*", true),
            "api:1.10 tag, api:1.9 tag, api-docs:1.10 tag"
        );
    }

    #[test]
    fn a_digest_leads_to_the_live_images_that_use_it() {
        let short = |content| Images::digest(content).hex()[..12].to_owned();
        for (text, expected) in [
            (short("index"), "api:1.10 digest, api:1.9 digest"),
            (short("amd64"), "api:1.10 platform, api:1.9 platform"),
            (short("gone"), ""),
            (
                format!("shop/api@{}", Images::digest("base")),
                "api:1.10 layer, api:1.9 layer, api: layer",
            ),
        ] {
            assert_eq!(found(&text, false), expected, "{text}");
        }
        assert_eq!(found(&short("base"), false).matches("layer").count(), 5);
    }
}
