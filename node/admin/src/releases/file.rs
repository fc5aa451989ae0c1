//! Reads a release file.

use std::collections::BTreeSet;

use access::Name;
use metadata::resource::Invalid;
use oci::{Digest, Reference, RepositoryName, Tag};

use crate::documents::parse::Document;

const TAGS_MAX: usize = 500;

pub(crate) struct Move {
    pub(super) place: String,
    pub(super) source: (RepositoryName, Reference),
    pub(super) target: (RepositoryName, Tag),
    /// The digest that the target tag must currently point to. `Some(None)` requires that the tag does not exist, and
    /// `None` skips the check.
    pub(super) expected: Option<Option<Digest>>,
}

pub(super) fn image(
    key: &str,
    text: &str,
) -> std::result::Result<(RepositoryName, Reference), Invalid> {
    let parts = text.split_once('@').or_else(|| text.split_once(':'));
    let parsed = parts.and_then(|(name, reference)| {
        RepositoryName::parse(name)
            .ok()
            .zip(Reference::parse(reference).ok())
    });
    parsed.ok_or_else(|| {
        if text.contains('*') {
            return Invalid(format!(
                "{key}: expected one image, not a pattern; to copy several tags in one step, give \
                 each its own [[tag]] entry in a file for `clusterctl release apply`"
            ));
        }
        Invalid(format!(
            "{key}: expected REPOSITORY:TAG or REPOSITORY@DIGEST, without the registry's host"
        ))
    })
}

/// Parses a release file. `read_name` converts each source and target from the form that people type.
pub(crate) fn parse(
    text: &str,
    mut read_name: impl FnMut(String) -> String,
) -> std::result::Result<(String, Vec<Move>), Invalid> {
    let Document {
        mut lists,
        mut rest,
    } = Document::parse(text)?;
    let (name, entries) = (
        Name::account(&rest.required("name")?)?.to_string(),
        lists.remove("tag").unwrap_or_default(),
    );
    rest.finish()?;
    if !lists.is_empty() || !(1..=TAGS_MAX).contains(&entries.len()) {
        return Err(Invalid(format!(
            "a release file must contain a name and 1 to {TAGS_MAX} [[tag]] entries, and no other \
             lists"
        )));
    }
    let (mut moves, mut targets) = (Vec::new(), BTreeSet::new());
    for entry in entries {
        let place = entry.place.clone();
        moves.push(entry.read(|fields| {
            let (source, (repository, reference)) = (
                image("source", &read_name(fields.required("source")?))?,
                image("target", &read_name(fields.required("target")?))?,
            );
            let tag = reference
                .tag()
                .cloned()
                .filter(|tag| targets.insert((repository.clone(), tag.clone())));
            let tag = tag.ok_or_else(|| {
                Invalid(
                    "target: expected REPOSITORY:TAG, such as shop/api:stable, and a different \
                     target in each entry"
                        .to_owned(),
                )
            })?;
            let expect = fields.optional("expect")?.map(|text| text.to_lowercase());
            let expected = match expect.as_deref() {
                None => None,
                Some("absent") => Some(None),
                Some(digest) => Some(Some(Digest::parse(digest).map_err(|_| {
                    Invalid(
                        "expect: this field must be a digest, or the word `absent` if the target \
                         tag must not exist yet"
                            .to_owned(),
                    )
                })?)),
            };
            Ok(Move {
                place,
                source,
                target: (repository, tag),
                expected,
            })
        })?);
    }
    Ok((name, moves))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_precondition_is_not_an_omitted_one() {
        let expected = |line: &str| {
            let text = format!("name = 'r1'\n[[tag]]\nsource = 'a:rc'\ntarget = 'a:live'\n{line}");
            parse(&text, |name| name).map(|(_, moves)| moves[0].expected)
        };
        assert_eq!(expected(""), Ok(None));
        assert_eq!(expected("expect = 'absent'"), Ok(Some(None)));
        for line in ["expect = ''", "expect = ' '"] {
            assert!(expected(line).unwrap_err().0.contains("expect: "), "{line}");
        }
    }
}
