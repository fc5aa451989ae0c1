//! Keeps a pusher from removing a signature. Cosign stores all signatures of an image in one manifest under one tag, so
//! a signer has to move that tag. For a pusher who may not delete, the new manifest must keep every entry of the old.

use metadata::command::{Precondition, PutManifest};
use metadata::view::MetadataView;
use metadata::{policy, query};
use oci::Tag;
use serde_json::Value;

use crate::error::RegistryError;
use crate::{Caller, Registry, Result};

/// Returns true if the entries of the manifest `new` begin with those of `old`. The order matters, because verification
/// reads only the first entries. An entry includes its annotations, which is where cosign puts the signature.
fn keeps_entries(old: &[u8], new: &[u8]) -> bool {
    // The request has reserved memory only for its own body. A much larger manifest cannot be a part of it anyway.
    if old.len() > 2 * new.len() + 4096 {
        return false;
    }
    let [Ok(old), Ok(new)] = [old, new].map(serde_json::from_slice::<Value>) else {
        return false;
    };
    ["layers", "manifests"].into_iter().all(|key| {
        let [old, new] =
            [&old, &new].map(|manifest| manifest[key].as_array().map_or(&[][..], Vec::as_slice));
        new.starts_with(old)
    })
}

fn refusal(tag: &Tag) -> RegistryError {
    RegistryError::Denied(format!(
        "the push could remove a signature or another attachment from the tag {tag}, which needs the role maintain"
    ))
}

impl Registry {
    /// Refuses a push that drops an attachment, unless the caller may delete. Otherwise makes the push conditional on
    /// the manifest that it was compared with, so that it cannot drop a signature that is added meanwhile.
    pub(crate) async fn keep_attachments(
        &self,
        caller: &Caller,
        put: &mut PutManifest,
    ) -> Result<()> {
        let tag = put.tags.iter().find(|tag| tag.attachment().is_some());
        let Some(tag) = tag.filter(|_| !caller.may_delete) else {
            return Ok(());
        };
        self.barrier(caller.deadline).await?;
        let (name, is_create_only) = (
            &put.repository,
            matches!(put.precondition, Precondition::CreateOnly(_)),
        );
        let compare = |view: &dyn MetadataView| {
            if !is_create_only && !policy::guards_attachments(view, name, tag)? {
                return Ok(None);
            }
            let Some(current) = query::tag(view, name, tag)?.map(|record| record.digest) else {
                return Ok(Some((None, true)));
            };
            let is_alike = query::manifest(view, name, &current)?
                .is_some_and(|old| old.is_index == put.facts.is_index);
            let old = query::manifest_body(view, name, &current)?.unwrap_or_default();
            Ok(Some((
                Some(current),
                is_alike && keeps_entries(&old, &put.body),
            )))
        };
        let Some((current, keeps)) = self.look(compare)?.value else {
            return Ok(());
        };
        // All tags of a push share one precondition.
        if !keeps || put.tags.len() > 1 {
            return Err(refusal(tag));
        } else if !put.precondition.holds(current) {
            return Err(RegistryError::PreconditionFailed { current });
        }
        let unchanged = current.map_or(Precondition::Absent, |current| {
            Precondition::Matches(vec![current])
        });
        put.precondition = if is_create_only {
            Precondition::CreateOnly(unchanged.into())
        } else {
            unchanged
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_signature_may_only_be_appended() {
        let manifest = |signatures: &str| {
            let entry = |signature| json!({ "digest": "sha256:a", "annotations": { "signature": signature } });
            json!({ "layers": Vec::from_iter(signatures.chars().map(entry)) }).to_string()
        };
        for (new, expected) in [
            ("ab", true),
            ("abc", true),
            ("a", false),
            ("ac", false),
            ("cab", false),
            ("", false),
        ] {
            assert_eq!(
                keeps_entries(manifest("ab").as_bytes(), manifest(new).as_bytes()),
                expected,
                "{new}"
            );
        }
    }
}
