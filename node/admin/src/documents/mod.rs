//! Resources as documents. A document is applied by one log entry, so a bad one changes nothing.

mod fields;
mod others;
pub(crate) mod parse;
mod policies;

use std::collections::BTreeSet;

use access::kinds::{
    Disabled, Grants, Locks, Memberships, PasswordPolicy, Robots, SsoIdentities, Tokens, Users,
};
use metadata::changes::Overlay;
use metadata::command::{ChangeResources, DeleteResource, PutResource};
use metadata::key;
use metadata::memory::MemoryView;
use metadata::policy::{Immutables, Quotas};
use metadata::resource::{self, ABSENT, Invalid, Kind, Stored};
use metadata::view::{MetadataView, ViewError};
use mirror::{cache, sync};
use policy::retention::Retentions;
use policy::scan::Scans;
use policy::signature::Signatures;
use proto::admin::{AppliedResource, DescribedResource};
use serde_json::Value;

use self::fields::{Fields, Parsed};
use self::parse::{Document, Entry};
use crate::snapshot::TrustedKeys;
use crate::{AdminError, Result};

/// Of each kind.
const RESOURCES_MAX: usize = 10_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Handling {
    /// It is made with a secret, by a command of its own.
    Show,
    /// Other things go with it, so its own command removes it.
    Apply,
    ApplyAndRemove,
    /// The cluster writes it, and operators may only remove it.
    Remove,
}

/// A kind that has entries in documents.
trait Described: Kind {
    const HANDLING: Handling = Handling::ApplyAndRemove;

    fn read(_: &mut Fields) -> Parsed<(String, Self::Body)> {
        Err(Invalid(if Self::HANDLING == Handling::Remove {
            format!("a {} can only be listed and removed", Self::NAME)
        } else {
            format!("a {0} has a secret; use `clusterctl {0}`", Self::NAME)
        }))
    }

    fn write(name: &str, body: &Self::Body) -> Value;

    /// A warning about how an entry is written, which its body no longer shows.
    fn doubt(_: &Fields) -> Option<String> {
        None
    }

    /// What whoever applies it should know; it follows "the KIND rule NAME".
    fn warning(
        _: &dyn MetadataView,
        _name: &str,
        _: &Self::Body,
    ) -> std::result::Result<Option<String>, ViewError> {
        Ok(None)
    }

    fn status(
        _: &dyn MetadataView,
        _: &Stored<Self::Body>,
    ) -> std::result::Result<String, ViewError> {
        Ok(String::new())
    }
}

/// What applying a document would do.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) command: ChangeResources,
    pub(crate) listed: Vec<AppliedResource>,
    pub(crate) warnings: Vec<String>,
}

/// [`Described`] without its type.
struct Codec {
    kind: &'static str,
    handling: Handling,
    list: fn(&dyn MetadataView) -> Result<Vec<DescribedResource>>,
    plan: fn(&dyn MetadataView, Vec<Entry>, bool, &mut Changes) -> Result<()>,
}

const fn codec<K: Described>() -> Codec {
    Codec {
        kind: K::NAME,
        handling: K::HANDLING,
        list: list::<K>,
        plan: plan::<K>,
    }
}

const CODECS: [Codec; 18] = [
    codec::<Immutables>(),
    codec::<Quotas>(),
    codec::<Retentions>(),
    codec::<Scans>(),
    codec::<Signatures>(),
    codec::<cache::Upstreams>(),
    codec::<sync::Rules>(),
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
];

fn codec_of(kind: &str) -> Result<&'static Codec> {
    let unknown = || {
        Invalid(format!(
            "unknown kind {kind:?}; there are {}",
            CODECS.map(|codec| codec.kind).join(", ")
        ))
    };
    Ok(CODECS
        .iter()
        .find(|codec| codec.kind.eq_ignore_ascii_case(kind))
        .ok_or_else(unknown)?)
}

/// Without what is empty.
fn entry_of<K: Described>(name: &str, body: &K::Body) -> Value {
    let mut entry = K::write(name, body);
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

fn list<K: Described>(view: &dyn MetadataView) -> Result<Vec<DescribedResource>> {
    let describe = |stored: Stored<K::Body>| {
        let (status, is_applicable) = (
            K::status(view, &stored)?,
            matches!(K::HANDLING, Handling::Apply | Handling::ApplyAndRemove),
        );
        let json = entry_of::<K>(&stored.name, &K::redact(stored.body)).to_string();
        Ok(DescribedResource {
            kind: K::NAME.to_owned(),
            name: stored.name,
            json,
            status,
            is_applicable,
        })
    };
    resource::list::<K>(view, "", None, usize::MAX)?
        .into_iter()
        .map(describe)
        .collect()
}

fn plan<K: Described>(
    view: &dyn MetadataView,
    entries: Vec<Entry>,
    prunes: bool,
    changes: &mut Changes,
) -> Result<()> {
    let (mut named, mut count) = (BTreeSet::new(), 0);
    let mut note = |name: &str, action: &str| {
        changes.listed.push(AppliedResource {
            kind: K::NAME.to_owned(),
            name: name.to_owned(),
            action: action.to_owned(),
        })
    };
    for entry in entries {
        let doubt = K::doubt(&entry.fields);
        let (put, wanted, warning) = entry.read(|fields| {
            let (name, body) = K::read(fields)?;
            if !named.insert(name.clone()) {
                return Err(Invalid(format!("the {} {name} is listed twice", K::NAME)));
            }
            let (wanted, warning) = (entry_of::<K>(&name, &body), K::warning(view, &name, &body));
            Ok((
                resource::put_command::<K>(&name, body, None)?,
                wanted,
                warning,
            ))
        })?;
        let warning = warning?
            .or(doubt)
            .map(|text| format!("the {} rule {} {text}", K::NAME, put.name));
        changes.warnings.extend(warning);
        let stored = resource::get::<K>(view, &put.name)?;
        if stored
            .as_ref()
            .is_some_and(|stored| entry_of::<K>(&stored.name, &stored.body) == wanted)
        {
            note(&put.name, "keep");
            continue;
        }
        note(
            &put.name,
            if stored.is_some() { "update" } else { "create" },
        );
        changes.command.puts.push(PutResource {
            expected: Some(stored.map_or(ABSENT, |stored| stored.revision)),
            ..put
        });
    }
    for other in resource::list::<K>(view, "", None, usize::MAX)?
        .into_iter()
        .filter(|stored| !named.contains(&stored.name))
    {
        if prunes && K::HANDLING == Handling::ApplyAndRemove {
            note(&other.name, "delete");
            changes.command.deletes.push(DeleteResource {
                kind: K::NAME.to_owned(),
                name: other.name,
                expected: Some(other.revision),
                is_bookkeeping: false,
            });
        } else {
            count += 1;
        }
    }
    check_count::<K>(count + named.len())
}

fn check_count<K: Kind>(count: usize) -> Result<()> {
    if count > RESOURCES_MAX && K::NAME != Grants::NAME && K::NAME != Memberships::NAME {
        return Err(AdminError::Precondition(format!(
            "a cluster has at most {RESOURCES_MAX} of the kind {}",
            K::NAME
        )));
    }
    Ok(())
}

/// The resources of these kinds, or of all.
pub(crate) fn get(view: &dyn MetadataView, kinds: &[String]) -> Result<Vec<DescribedResource>> {
    let mut codecs = kinds
        .iter()
        .map(|kind| codec_of(kind))
        .collect::<Result<Vec<_>>>()?;
    if codecs.is_empty() {
        codecs.extend(&CODECS);
    }
    Ok(codecs
        .into_iter()
        .map(|codec| (codec.list)(view))
        .collect::<Result<Vec<_>>>()?
        .concat())
}

pub(crate) fn changes(view: &dyn MetadataView, text: &str, prunes: bool) -> Result<Changes> {
    let (Document { lists, rest }, mut changes, mut kinds) =
        (Document::parse(text)?, Changes::default(), BTreeSet::new());
    if let Some(key) = rest.0.keys().next() {
        return Err(Invalid(format!(
            "{key}: expected a list of tables, each written [[{key}]]"
        ))
        .into());
    }
    for (kind, entries) in lists {
        let place = entries
            .first()
            .map_or_else(String::new, |entry| format!("{}: ", entry.place));
        let codec = codec_of(&kind).map_err(|error| Invalid(format!("{place}{error}")))?;
        if !kinds.insert(codec.kind) {
            return Err(Invalid(format!(
                "{place}{kind} is also written in another letter case"
            ))
            .into());
        }
        (codec.plan)(view, entries, prunes, &mut changes)?;
    }
    Ok(changes)
}

/// Reads a document of resources and a release from `text`, as if for an empty cluster. Returns the resources as
/// `get` would print them. For fuzzing.
#[doc(hidden)]
pub fn read_offline(text: &str) -> Result<Vec<DescribedResource>> {
    drop(crate::releases::parse(text));
    let empty = MemoryView::new();
    get(
        &state_after(&empty, &changes(&empty, text, false)?.command),
        &[],
    )
}

/// The resources as they would be after a change. Those that it writes have no revision.
pub(crate) fn state_after<'v>(view: &'v dyn MetadataView, change: &ChangeResources) -> Overlay<'v> {
    let mut after = Overlay::new(view);
    for put in &change.puts {
        let record = proto::record::Resource {
            body: put.body.clone(),
            ..Default::default()
        };
        after.put(
            key::resource(&put.kind, &put.name),
            prost::Message::encode_to_vec(&record),
        );
    }
    for delete in &change.deletes {
        after.delete(key::resource(&delete.kind, &delete.name));
    }
    after
}

/// The command that removes one resource.
pub(crate) fn removal(view: &dyn MetadataView, kind: &str, name: &str) -> Result<DeleteResource> {
    let codec = codec_of(kind)?;
    if matches!(codec.handling, Handling::Show | Handling::Apply) {
        return Err(Invalid(format!("use `clusterctl {}` to remove it", codec.kind)).into());
    }
    let found = (codec.list)(view)?.into_iter().find(|one| one.name == name);
    let noun = if codec.kind == Disabled::NAME {
        "account"
    } else if codec.handling == Handling::Remove {
        "of"
    } else {
        "rule"
    };
    let name = found
        .ok_or_else(|| AdminError::NotFound(format!("the {} {noun} {name}", codec.kind)))?
        .name;
    Ok(DeleteResource {
        kind: codec.kind.to_owned(),
        name,
        expected: None,
        is_bookkeeping: false,
    })
}
