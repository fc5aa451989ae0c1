//! What a rule would do, before it is saved.

use ::policy::Rules;
use ::policy::retention::{self, Retentions};
use bytesize::ByteSize;
use metadata::policy::{self, Immutables, Quotas};
use metadata::query::{self, browse};
use metadata::resource::{Invalid, Kind as _};
use metadata::view::MetadataView;
use oci::{Digest, Reference, RepositoryName, Tag, glob_matches};

use crate::catalog::is_attached;
use crate::{AdminError, Governance, Principal, Result, TIMEOUT, blocking, documents};

/// Tags that are listed, or checked against the pull rules.
const ROWS_MAX: usize = 500;

/// The effect of a rule, together with those that exist.
#[derive(Debug, Default)]
pub struct Preview {
    /// One sentence.
    pub summary: String,
    /// Each image with its outcome (`delete`, `keep`, `immutable`, `refuse` or `allow`) and the reason.
    pub rows: Vec<(String, &'static str, String)>,
    /// Those that saving would give.
    pub warnings: Vec<String>,
}

impl From<proto::admin::RetainReply> for Preview {
    fn from(plan: proto::admin::RetainReply) -> Preview {
        let decisions = plan.untagged.into_iter().map(|one| ('@', one)).chain(
            plan.tags
                .into_iter()
                .filter(|one| one.is_deleted || !is_attached(&one.tag))
                .map(|one| (':', one)),
        );
        let rows = decisions.take(ROWS_MAX).map(|(mark, one)| {
            (
                format!("{}{mark}{}", one.repository, one.tag),
                if one.is_deleted { "delete" } else { "keep" },
                one.reason,
            )
        });
        Preview {
            summary: format!(
                "A run would delete {} and {}, keep {} and free {}",
                counted(plan.deleted_tags, "tag"),
                counted(plan.deleted_untagged, "untagged image"),
                counted(plan.kept_tags, "tag"),
                ByteSize(plan.freed_bytes).display().iec()
            ),
            rows: rows.collect(),
            warnings: Vec::new(),
        }
    }
}

fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

struct Covered {
    repository: RepositoryName,
    tag: Tag,
    digest: Digest,
}

/// The first tags that match, and a phrase for how many they are.
fn covered(
    view: &dyn MetadataView,
    names: &[RepositoryName],
    pattern: &str,
) -> Result<(Vec<Covered>, String)> {
    let is_wanted = |tag: &str| glob_matches(pattern, tag) && !is_attached(tag);
    let mut found = Vec::new();
    for name in names {
        let (tags, _) =
            browse::tags(view, name, None, ROWS_MAX + 1, is_wanted)?.unwrap_or_default();
        found.extend(tags.into_iter().map(|(tag, record)| Covered {
            repository: name.clone(),
            tag,
            digest: record.digest,
        }));
        if found.len() > ROWS_MAX {
            found.truncate(ROWS_MAX);
            return Ok((found, format!("the first {ROWS_MAX} of its tags")));
        }
    }
    let count = counted(found.len() as u64, "tag");
    Ok((found, count))
}

enum Planned {
    Done(Preview),
    /// Tags to check, each with the rules of its repository.
    Pulls(Vec<(Covered, Rules)>, String),
}

fn plan(view: &dyn MetadataView, kind: &str, rule: &str, now_ms: u64) -> Result<Planned> {
    let (repositories, tags) = policy::patterns(rule);
    let names = query::matching_repositories(view, &[repositories.parse()?], None, usize::MAX)?;
    let mut preview = Preview::default();
    if names.is_empty() {
        preview.summary = format!("No repository matches {repositories} yet");
    } else if kind == Retentions::NAME {
        preview = retention::preview(view, &names, now_ms)?.into();
    } else if kind == Quotas::NAME {
        let sizes = names
            .iter()
            .map(|name| Ok(browse::usage(view, name)?.unwrap_or_default().total_bytes));
        preview.summary = format!(
            "Its repositories hold at most {} now",
            ByteSize(sizes.sum::<Result<u64>>()?).display().iec()
        );
    } else {
        let (tags, count) = covered(view, &names, tags)?;
        if kind != Immutables::NAME {
            let ruled = tags
                .into_iter()
                .map(|one| Ok(Rules::load(view, &one.repository).map(|rules| (one, rules))?));
            return Ok(Planned::Pulls(ruled.collect::<Result<_>>()?, count));
        }
        preview.summary = format!("It would protect {count}");
        preview.rows.extend(tags.iter().map(|one| {
            (
                format!("{}:{}", one.repository, one.tag),
                "immutable",
                String::new(),
            )
        }));
    }
    Ok(Planned::Done(preview))
}

impl Governance {
    /// The effect of a document of one rule on today's images. Nothing changes.
    pub async fn preview(&self, principal: &Principal, document: &str) -> Result<Preview> {
        let (authority, admin) = (principal.authority()?, self.admin.clone());
        let mut changes = self
            .admin
            .read_unchecked(|view| documents::changes(view, &authority, document, false))
            .await?;
        let rule = changes
            .listed
            .pop()
            .filter(|_| changes.listed.is_empty())
            .ok_or_else(|| Invalid("a preview takes one rule".to_owned()))?;
        // It lists what is under the pattern, whatever the kind.
        authority.require(policy::patterns(&rule.name).0)?;
        changes.warnings.extend(
            (rule.action == "update").then(|| format!("saving replaces the rule {}", rule.name)),
        );
        let turn = authority.long_call()?;
        let planned = blocking(move || {
            let _turn = turn;
            admin.look(|view| {
                plan(
                    &documents::state_after(view, &changes.command),
                    &rule.kind,
                    &rule.name,
                    admin.now_ms(),
                )
            })
        });
        let preview = match planned.await? {
            Planned::Done(preview) => preview,
            Planned::Pulls(tags, count) => {
                tokio::time::timeout(TIMEOUT, self.preview_pulls(tags, &count))
                    .await
                    .map_err(|_| {
                        AdminError::Precondition(
                            "the preview timed out; try a narrower pattern".to_owned(),
                        )
                    })??
            }
        };
        Ok(Preview {
            warnings: changes.warnings,
            ..preview
        })
    }

    async fn preview_pulls(&self, tags: Vec<(Covered, Rules)>, count: &str) -> Result<Preview> {
        let (mut rows, mut allowed) = (Vec::new(), Vec::new());
        for (
            Covered {
                repository,
                tag,
                digest,
            },
            rules,
        ) in tags
        {
            let image = format!("{repository}:{tag}");
            match Box::pin(self.policies.evaluate(
                &rules,
                &repository,
                &Reference::Tag(tag),
                digest,
            ))
            .await?
            .0
            {
                Some(refusal) => rows.push((image, "refuse", refusal)),
                None => allowed.push((image, "allow", String::new())),
            }
        }
        let summary = format!("The rules would refuse {} of {count}", rows.len());
        rows.append(&mut allowed);
        Ok(Preview {
            summary,
            rows,
            warnings: Vec::new(),
        })
    }
}
