//! Manifests: the one strict reading of a body that everything else in the registry relies on.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};

use crate::descriptor::{Descriptor, Parsed};
use crate::digest::Digest;
use crate::error::{EXCERPT_CHARS, ParseError, shorten};
use crate::media_type::{
    DOCKER_MANIFEST, DOCKER_MANIFEST_LIST, MediaType, OCI_INDEX, OCI_MANIFEST,
};
use crate::strict::{Fields, StringMap};

/// What a manifest is, whoever defined its media type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ManifestKind {
    /// A config and layers: an OCI image manifest or Docker schema 2.
    Image,
    /// A list of manifests: an OCI image index or a Docker manifest list.
    Index,
}

/// A parsed manifest. The bytes themselves are kept elsewhere: they are what the digest covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    media_type: MediaType,
    kind: ManifestKind,
    config: Option<Descriptor>,
    /// The layers of an image, or the entries of an index.
    entries: Vec<Descriptor>,
    subject: Option<Descriptor>,
    artifact_type: Option<MediaType>,
    annotations: BTreeMap<String, String>,
    embedded: BTreeSet<Digest>,
}

impl Manifest {
    /// Reads a body under the `Content-Type` it came with.
    ///
    /// The media type is the one of the body, else the `Content-Type`; where both speak they must agree.
    ///
    /// # Errors
    /// [`ParseError::ManifestSchemaOne`] for Docker schema 1, [`ParseError::Manifest`] for everything else that
    /// is not a manifest of a known type, and for bodies that two readers could understand differently.
    pub fn parse(content_type: Option<&MediaType>, body: &[u8]) -> Result<Manifest, ParseError> {
        Manifest::read(content_type, body, false)
    }

    /// Reads a body from another store, which may have lost its type, as Docker's registry does, or give a wrong one.
    ///
    /// The media type is the one of the body, else `hint` if that is a manifest's, else the OCI type of its shape.
    ///
    /// # Errors
    /// Those of [`Manifest::parse`].
    pub fn parse_stored(hint: Option<&MediaType>, body: &[u8]) -> Result<Manifest, ParseError> {
        Manifest::read(hint.filter(|hint| hint.is_manifest()), body, true)
    }

    fn read(
        content_type: Option<&MediaType>,
        body: &[u8],
        is_stored: bool,
    ) -> Result<Manifest, ParseError> {
        if content_type.is_some_and(MediaType::is_schema_one) {
            return Err(ParseError::ManifestSchemaOne);
        }
        let text = std::str::from_utf8(body).map_err(|_| invalid("not UTF-8"))?;
        let fields: Body = serde_json::from_str(text).map_err(|error| unreadable(&error))?;
        let declared = fields
            .media_type
            .as_deref()
            .map(MediaType::parse_bare)
            .transpose()
            .map_err(in_manifest)?;
        if fields.schema_version == Some(1)
            || declared.as_ref().is_some_and(MediaType::is_schema_one)
        {
            return Err(ParseError::ManifestSchemaOne);
        }
        if fields.schema_version != Some(2) {
            return Err(invalid("schemaVersion is not 2"));
        }
        let media_type = match declared {
            Some(declared) if is_stored => declared,
            None if is_stored => fields.shaped_type(content_type),
            declared => agree(content_type, declared)?,
        };
        let kind = kind_of(&media_type)?;
        fields.into_manifest(media_type, kind)
    }

    /// The media type to store and serve the manifest with.
    pub fn media_type(&self) -> &MediaType {
        &self.media_type
    }

    /// Image or index.
    pub fn kind(&self) -> ManifestKind {
        self.kind
    }

    /// The blobs that must be in the repository before this manifest: the config and the layers of an image,
    /// except layers that clients fetch from elsewhere; and the entries of an index that are not manifests,
    /// which is how build caches list their layers.
    pub fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        let needed = |entry: &&Descriptor| match self.kind {
            ManifestKind::Image => !entry.media_type.is_nondistributable(),
            ManifestKind::Index => !is_child_manifest(entry),
        };
        self.config.iter().chain(self.entries.iter().filter(needed))
    }

    /// The manifests an index lists; none for an image.
    pub fn manifests(&self) -> impl Iterator<Item = &Descriptor> {
        let kind = self.kind;
        self.entries
            .iter()
            .filter(move |entry| kind == ManifestKind::Index && is_child_manifest(entry))
    }

    /// Returns every descriptor in the manifest, including the config and the subject.
    pub fn descriptors(&self) -> impl Iterator<Item = &Descriptor> {
        self.config.iter().chain(&self.entries).chain(&self.subject)
    }

    /// The config of an image; none for an index.
    pub fn config(&self) -> Option<&Descriptor> {
        self.config.as_ref()
    }

    /// Every layer of an image, with those that are fetched from elsewhere; empty for an index.
    pub fn layers(&self) -> &[Descriptor] {
        match self.kind {
            ManifestKind::Image => &self.entries,
            ManifestKind::Index => &[],
        }
    }

    /// The manifest this one refers to. It need not exist.
    pub fn subject(&self) -> Option<&Descriptor> {
        self.subject.as_ref()
    }

    /// The type under which referrers are listed (distribution spec, "Listing Referrers"): `artifactType`, else
    /// the media type of the config; nothing for an index without `artifactType`.
    pub fn artifact_type(&self) -> Option<&MediaType> {
        let of_config = self.config.as_ref().map(|config| &config.media_type);
        let of_config = of_config.filter(|media_type| !media_type.as_str().is_empty());
        self.artifact_type.as_ref().or(of_config)
    }

    /// Whether a descriptor carries this content as `data`, so that a client need not request it.
    pub fn embeds(&self, digest: &Digest) -> bool {
        self.embedded.contains(digest)
    }

    /// The annotations of the manifest itself.
    pub fn annotations(&self) -> &BTreeMap<String, String> {
        &self.annotations
    }
}

/// Docker's registry takes an index entry without a type for a manifest.
fn is_child_manifest(entry: &Descriptor) -> bool {
    entry.media_type.is_manifest() || entry.media_type.as_str().is_empty()
}

fn invalid(reason: impl Into<String>) -> ParseError {
    ParseError::Manifest {
        reason: reason.into(),
    }
}

/// The reader quotes what it stumbled over, which may be the whole body; the position must survive the cut.
fn unreadable(error: &serde_json::Error) -> ParseError {
    let text = error.to_string();
    let position = format!(" at line {} column {}", error.line(), error.column());
    let cause = text.strip_suffix(&position).unwrap_or(&text);
    invalid(shorten(cause, 2 * EXCERPT_CHARS) + &position)
}

fn in_manifest(error: ParseError) -> ParseError {
    ParseError::Manifest {
        reason: error.to_string(),
    }
}

/// One media type from what the request and the body say.
fn agree(
    content_type: Option<&MediaType>,
    declared: Option<MediaType>,
) -> Result<MediaType, ParseError> {
    match (content_type, declared) {
        (Some(sent), Some(declared)) if *sent != declared => {
            Err(invalid("mediaType differs from the Content-Type"))
        }
        (_, Some(declared)) => Ok(declared),
        (Some(sent), None) => Ok(sent.clone()),
        (None, None) => Err(invalid(
            "neither mediaType nor Content-Type gives the manifest type",
        )),
    }
}

fn kind_of(media_type: &MediaType) -> Result<ManifestKind, ParseError> {
    match media_type.as_str() {
        OCI_MANIFEST | DOCKER_MANIFEST => Ok(ManifestKind::Image),
        OCI_INDEX | DOCKER_MANIFEST_LIST => Ok(ManifestKind::Index),
        other => Err(invalid(format!("{other:?} is not a manifest media type"))),
    }
}

/// The fields as they stand in the body.
#[derive(Default)]
struct Body {
    schema_version: Option<u64>,
    media_type: Option<String>,
    artifact_type: Option<String>,
    config: Option<Descriptor>,
    layers: List,
    manifests: List,
    subject: Option<Descriptor>,
    annotations: BTreeMap<String, String>,
    embedded: BTreeSet<Digest>,
}

/// `layers` or `manifests`. Go writes an empty or unused list as `null`.
#[derive(Default, PartialEq)]
enum List {
    #[default]
    Absent,
    Null,
    Of(Vec<Descriptor>),
}

impl Body {
    fn shaped_type(&self, hint: Option<&MediaType>) -> MediaType {
        let (kind, own) = if self.config.is_none() && self.manifests != List::Absent {
            (ManifestKind::Index, MediaType::oci_index())
        } else {
            (ManifestKind::Image, MediaType::oci_manifest())
        };
        hint.filter(|hint| kind_of(hint) == Ok(kind))
            .cloned()
            .unwrap_or(own)
    }

    fn into_manifest(
        self,
        media_type: MediaType,
        kind: ManifestKind,
    ) -> Result<Manifest, ParseError> {
        let (own, other) = match kind {
            ManifestKind::Image => (self.layers, self.manifests),
            ManifestKind::Index => (self.manifests, self.layers),
        };
        let is_ambiguous = matches!(other, List::Of(_));
        match (kind, &self.config) {
            (ManifestKind::Image, _) if is_ambiguous => {
                return Err(invalid("an image manifest must not have a manifests field"));
            }
            (ManifestKind::Image, None) => return Err(invalid("config is missing")),
            (ManifestKind::Index, config) if is_ambiguous || config.is_some() => {
                return Err(invalid("an index must not have config or layers"));
            }
            _ => {}
        }
        Ok(Manifest {
            media_type,
            kind,
            config: self.config,
            entries: match own {
                List::Of(entries) => entries,
                List::Absent | List::Null => Vec::new(),
            },
            subject: self.subject,
            artifact_type: artifact_type(self.artifact_type)?,
            annotations: self.annotations,
            embedded: self.embedded,
        })
    }

    fn descriptor(&mut self, parsed: Parsed) -> Descriptor {
        self.embedded
            .extend(parsed.has_data.then_some(parsed.descriptor.digest));
        parsed.descriptor
    }

    fn optional(&mut self, parsed: Option<Parsed>) -> Option<Descriptor> {
        parsed.map(|parsed| self.descriptor(parsed))
    }

    fn list(&mut self, parsed: Option<Vec<Parsed>>) -> List {
        parsed.map_or(List::Null, |all| {
            List::Of(all.into_iter().map(|one| self.descriptor(one)).collect())
        })
    }
}

/// Go tools write an absent artifact type as an empty string.
fn artifact_type(text: Option<String>) -> Result<Option<MediaType>, ParseError> {
    let text = text.filter(|text| !text.is_empty());
    text.as_deref()
        .map(MediaType::verbatim)
        .transpose()
        .map_err(in_manifest)
}

impl<'de> Deserialize<'de> for Body {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Body, D::Error> {
        deserializer.deserialize_map(BodyVisitor)
    }
}

struct BodyVisitor;

const BODY_FIELDS: &[&str] = &[
    "schemaVersion",
    "mediaType",
    "artifactType",
    "config",
    "layers",
    "manifests",
    "subject",
    "annotations",
];

impl<'de> Visitor<'de> for BodyVisitor {
    type Value = Body;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a manifest object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Body, A::Error> {
        let mut body = Body::default();
        let mut fields = Fields::new(BODY_FIELDS);
        while let Some(name) = fields.next(&mut map)? {
            match name {
                "schemaVersion" => body.schema_version = Some(map.next_value()?),
                "mediaType" => {
                    let text = map.next_value::<Option<String>>()?;
                    body.media_type = text.filter(|text| !text.is_empty());
                }
                "artifactType" => body.artifact_type = map.next_value()?,
                "config" => body.config = body.optional(map.next_value()?),
                "layers" => body.layers = body.list(map.next_value()?),
                "manifests" => body.manifests = body.list(map.next_value()?),
                "subject" => body.subject = body.optional(map.next_value()?),
                _ => {
                    let annotations = map.next_value::<Option<StringMap>>()?.unwrap_or_default();
                    body.annotations = annotations.strings;
                }
            }
        }
        Ok(body)
    }
}

#[cfg(test)]
mod tests;
