//! Reads and writes resources as TOML or JSON documents. A document is applied in a single log entry, so an invalid
//! document changes nothing.

mod blocks;
mod described;
mod diff;
pub(crate) mod fields;
mod kept;
mod others;
pub(crate) mod parse;
mod policies;
mod prune;
mod settings;
mod sites;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use access::kinds::{
    Disabled, Grants, Locks, Memberships, PasswordPolicy, Robots, SsoIdentities, Tokens, Users,
};
use metadata::command::{ChangeResources, DeleteResource};
use metadata::memory::MemoryView;
use metadata::policy::{Immutables, Quotas};
use metadata::resource::{self, ABSENT, Invalid, Kind, Stored};
use metadata::view::MetadataView;
use mirror::cache;
use policy::retention::Retentions;
use policy::scan::Scans;
use policy::signature::Signatures;
use proto::admin::{AppliedResource, DescribedResource};
use serde_json::Value;

use self::described::{Described, Handling};
pub(crate) use self::diff::compare;
use self::parse::{Entry, Lists};
use self::prune::{has_prunable, prune};
use crate::airgap::TrustedKeys;
use crate::comparison::{self, Field};
use crate::plan::{Review, Warning, hints, state_after};
use crate::teams::Authority;
use crate::{AdminError, Result};

/// The maximum number of resources of each kind, except grants and memberships.
const RESOURCES_MAX: usize = 10_000;

/// The changes that applying a document would make.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) command: ChangeResources,
    pub(crate) listed: Vec<AppliedResource>,
    /// Warnings about the document itself. Warnings about the resulting changes come from [`compare`].
    pub(crate) warnings: Vec<Warning>,
    pub(crate) notes: Vec<String>,
    /// The fields that the document explicitly sets to an empty list.
    pub(crate) cleared: BTreeSet<Field>,
}

/// The type-erased operations of one [`Described`] resource kind.
struct Codec {
    kind: &'static str,
    is_listed: bool,
    compare: diff::Compare,
    list: fn(&dyn MetadataView, &Authority, bool) -> Result<Vec<DescribedResource>>,
    plan: fn(Target<'_>, Vec<Entry>, &mut Changes) -> Result<()>,
    remove: fn(&dyn MetadataView, &Authority, &str) -> Result<DeleteResource>,
    has_prunable: fn(&dyn MetadataView, &Authority) -> Result<bool>,
}

/// The state that a document is applied to, and the permissions of the caller who applies it.
#[derive(Clone, Copy)]
struct Target<'a> {
    view: &'a dyn MetadataView,
    authority: &'a Authority,
    review: &'a Review,
    prunes: bool,
}

impl Changes {
    /// Adds each text as a [`Warning::Hint`].
    pub(crate) fn hint(&mut self, texts: impl IntoIterator<Item = String>) {
        self.warnings.extend(hints(texts));
    }

    fn note<K: Kind>(&mut self, name: &str, action: &str) {
        self.listed.push(AppliedResource {
            kind: K::NAME.to_owned(),
            name: name.to_owned(),
            action: action.to_owned(),
        });
    }
}

const fn codec<K: Described>() -> Codec {
    Codec {
        kind: K::NAME,
        is_listed: K::IS_LISTED,
        compare: diff::one::<K>,
        list: list::<K>,
        plan: plan::<K>,
        remove: remove::<K>,
        has_prunable: has_prunable::<K>,
    }
}

const CODECS: [Codec; 24] = [
    codec::<Immutables>(),
    codec::<Quotas>(),
    codec::<Retentions>(),
    codec::<Scans>(),
    codec::<Signatures>(),
    codec::<policy::block::Blocks>(),
    codec::<cache::Upstreams>(),
    codec::<mirror::sync::Rules>(),
    codec::<metadata::imageset::ImageSets>(),
    codec::<registry::routes::Routes>(),
    codec::<metadata::edges::EdgePolicies>(),
    codec::<crate::settings::Commanded>(),
    codec::<TrustedKeys>(),
    codec::<Robots>(),
    codec::<Memberships>(),
    codec::<Grants>(),
    codec::<Users>(),
    codec::<Disabled>(),
    codec::<PasswordPolicy>(),
    codec::<Locks>(),
    codec::<SsoIdentities>(),
    codec::<Tokens>(),
    codec::<webhook::Webhooks>(),
    codec::<webhook::AllowedHosts>(),
];

// Checks at compile time that every kind of resource either has a codec, and therefore implements `Compared`, or is
// exempt in `comparison`.
const _: () = {
    let mut kinds = metadata::kinds::KINDS;
    while let [kind, others @ ..] = kinds {
        let (mut codecs, mut is_answered): (&[Codec], _) =
            (&CODECS, comparison::is_answered_without_entry(kind));
        while let [codec, rest @ ..] = codecs {
            is_answered |= codec.kind.eq_ignore_ascii_case(kind.name);
            codecs = rest;
        }
        assert!(
            is_answered,
            "a kind in metadata::kinds has no codec, and is not listed in admin::comparison"
        );
        kinds = others;
    }
};

fn codec_of(kind: &str) -> Result<&'static Codec> {
    let unknown = || {
        Invalid(format!(
            "unknown kind {kind:?}; the valid kinds are {}",
            CODECS.map(|codec| codec.kind).join(", ")
        ))
    };
    Ok(CODECS
        .iter()
        .find(|codec| codec.kind.eq_ignore_ascii_case(kind))
        .ok_or_else(unknown)?)
}

/// Converts a resource to its document entry, omitting empty fields.
fn entry_of<K: Described>(name: &str, body: &K::Body) -> Value {
    let mut entry = K::write(name, body);
    if K::is_by_owner(body) {
        entry["by_owner"] = true.into();
    }
    if let Some(fields) = entry.as_object_mut() {
        fields.retain(|_, value| {
            !value.is_null()
                && *value != ""
                && value.as_array().is_none_or(|items| !items.is_empty())
        });
        fields.values_mut().for_each(|value| {
            if let Value::String(text) = value {
                *text = text.trim().to_owned();
            }
        });
    }
    entry
}

fn list<K: Described>(
    view: &dyn MetadataView,
    authority: &Authority,
    is_mine: bool,
) -> Result<Vec<DescribedResource>> {
    let is_applicable = matches!(K::HANDLING, Handling::Apply | Handling::ApplyAndRemove);
    let describe = |stored: Stored<K::Body>| {
        let status = K::status(view, &stored)?;
        let is_read_only = !authority.manages::<K>(&stored);
        if is_read_only && !K::is_shown(view, authority, &stored.name)? {
            return Ok(None);
        }
        let json = entry_of::<K>(&stored.name, &K::redact(stored.body)).to_string();
        Ok(Some(DescribedResource {
            kind: K::NAME.to_owned(),
            name: stored.name,
            json,
            status,
            is_applicable,
            is_read_only,
        }))
    };
    authority
        .list::<K>(view, None, usize::MAX)?
        .into_iter()
        .filter(|stored| !is_mine || (is_applicable && authority.has_made::<K>(stored)))
        .filter_map(|stored| describe(stored).transpose())
        .collect()
}

fn plan<K: Described>(
    target: Target<'_>,
    entries: Vec<Entry>,
    changes: &mut Changes,
) -> Result<()> {
    let Target {
        view, authority, ..
    } = target;
    authority.require_delegated(
        K::OWNER_MAX > 0,
        format_args!("apply resources of kind {}; `clusterctl get --mine` prints only what an owner may apply", K::NAME),
    )?;
    authority.check_entries::<K>(view, entries.len())?;
    check_count::<K>(entries.len())?;
    let (mut named, mut added) = (BTreeSet::new(), 0_usize);
    for mut entry in entries {
        let (doubt, place) = (K::doubt(&entry.fields), entry.place.clone());
        changes
            .notes
            .extend(kept::complete::<K>(target, &mut entry.fields)?);
        let empty = entry.fields.empty_values();
        let given = Vec::from_iter(entry.fields.0.keys().cloned());
        let cleared = entry.fields.empty_lists();
        let (name, mut body) = entry.read(K::read)?;
        changes.cleared.extend(cleared.into_iter().map(|key| Field {
            kind: K::NAME,
            name: name.clone(),
            key,
        }));
        let about = |text: String| diff::about::<K>(&name, &text);
        changes.hint(empty.into_iter().map(about));
        if !named.insert(name.clone()) {
            return Err(Invalid(format!("{place}: the {} {name} is listed twice", K::NAME)).into());
        }
        let admitted = authority.admit::<K>(view, &name, &mut body);
        admitted.map_err(|error| refused_at(&place, error))?;
        let is_by_owner = K::is_by_owner(&body);
        let (stored, wanted) = (
            resource::get::<K>(view, &name)?,
            entry_of::<K>(&name, &body),
        );
        let expected = stored.as_ref().map_or(ABSENT, |stored| stored.revision);
        let put = resource::put_command::<K>(&name, body, Some(expected))
            .map_err(|error| Invalid(format!("{place}: {error}")))?;
        if stored
            .as_ref()
            .is_some_and(|stored| entry_of::<K>(&name, &stored.body) == wanted)
        {
            changes.note::<K>(&name, "keep");
            continue;
        }
        let stored_body = stored.as_ref().map(|stored| &stored.body);
        let crossing =
            diff::crossing::<K>(stored_body, is_by_owner).filter(|_| authority.is_admin());
        let reset =
            stored_body.and_then(|body| diff::reset(&entry_of::<K>(&name, body), &wanted, &given));
        let reset = reset.filter(|_| !target.review.is_command());
        let doubts = doubt.into_iter().chain(hints(crossing)).chain(reset);
        changes
            .warnings
            .extend(doubts.map(|doubt| doubt.map(about)));
        added += usize::from(stored.is_none());
        changes.note::<K>(&name, if stored.is_some() { "update" } else { "create" });
        changes.command.puts.push(put);
    }
    let (left, pruned) = prune::<K>(target, &named, changes)?;
    authority.check_room::<K>(view, added.saturating_sub(pruned))?;
    check_count::<K>(left + named.len())
}

fn remove<K: Described>(
    view: &dyn MetadataView,
    authority: &Authority,
    name: &str,
) -> Result<DeleteResource> {
    let noun = match K::HANDLING {
        Handling::Show | Handling::Apply => {
            return Err(Invalid(format!(
                "this kind of resource has its own command; use `clusterctl {}` to remove it",
                K::NAME
            ))
            .into());
        }
        Handling::Remove => "of",
        Handling::ApplyAndRemove if K::NAME == Disabled::NAME => "account",
        Handling::ApplyAndRemove if ["imageset", "route"].contains(&K::NAME) => "named",
        Handling::ApplyAndRemove => "rule",
    };
    let stored = authority.managed::<K>(
        view,
        &K::name(name),
        format!("the {} {noun} {name}", K::NAME),
    )?;
    Ok(resource::delete_command::<K>(
        &stored.name,
        Some(stored.revision),
    ))
}

pub(crate) fn check_count<K: Kind>(count: usize) -> Result<()> {
    if count > RESOURCES_MAX && K::NAME != Grants::NAME && K::NAME != Memberships::NAME {
        return Err(AdminError::Precondition(format!(
            "too many resources of the kind {}: a cluster can have at most {RESOURCES_MAX}",
            K::NAME
        )));
    }
    Ok(())
}

/// Returns the resources of the given kinds, or of all kinds that the caller may list if `kinds` is empty.
///
/// If `is_mine` is true, an administrator gets only resources created by administrators, and an owner only those
/// created by owners.
pub(crate) fn get(
    view: &dyn MetadataView,
    authority: &Authority,
    kinds: &[String],
    is_mine: bool,
) -> Result<Vec<DescribedResource>> {
    let mut codecs = kinds
        .iter()
        .map(|kind| codec_of(kind))
        .collect::<Result<Vec<_>>>()?;
    if codecs.is_empty() {
        codecs.extend(
            CODECS
                .iter()
                .filter(|codec| authority.is_admin() || codec.is_listed),
        );
    }
    Ok(codecs
        .into_iter()
        .map(|codec| (codec.list)(view, authority, is_mine))
        .collect::<Result<Vec<_>>>()?
        .concat())
}

pub(crate) fn changes(
    view: &dyn MetadataView,
    (authority, review): (&Authority, &Review),
    lists: Lists,
    prunes: bool,
) -> Result<Changes> {
    let mut changes = Changes::default();
    let uncompared = prunes
        .then(|| prune::uncompared(view, authority, &lists))
        .transpose()?;
    for (kind, entries) in lists {
        let place = entries
            .first()
            .map_or_else(String::new, |entry| format!("{}: ", entry.place));
        let codec = codec_of(&kind).map_err(|error| Invalid(format!("{place}{error}")))?;
        (codec.plan)(
            Target {
                view,
                authority,
                review,
                prunes,
            },
            entries,
            &mut changes,
        )?;
    }
    changes.notes.extend(uncompared.flatten());
    Ok(changes)
}

/// Entry point for fuzzing. Parses `text` both as a release file and as a resource document, applies the document to an
/// empty state, and returns the resources as `get` would print them.
#[doc(hidden)]
pub fn read_offline(text: &str) -> Result<Vec<DescribedResource>> {
    drop(crate::releases::parse(text, |name| name));
    let empty = MemoryView::new();
    get(
        &state_after(
            &empty,
            &changes(
                &empty,
                (&Authority::Admin, &Review::default()),
                parse::resources(&[("", text)])?,
                false,
            )?
            .command,
        ),
        &Authority::Admin,
        &[],
        false,
    )
}

/// Returns the command that removes one resource.
pub(crate) fn removal(
    view: &dyn MetadataView,
    authority: &Authority,
    kind: &str,
    name: &str,
) -> Result<DeleteResource> {
    (codec_of(kind)?.remove)(view, authority, name)
}

/// Adds an entry's place in its file to a refusal.
fn refused_at(place: &str, error: AdminError) -> AdminError {
    match error {
        AdminError::Forbidden(reason) => AdminError::Forbidden(format!("{place}: {reason}")),
        error => error,
    }
}
