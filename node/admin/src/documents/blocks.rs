//! The document format of blocks. An entry does not list the platforms of an index, which [`crate::governance::blocks`] fills in.

use ::policy::block::Blocks;
use metadata::policy;
use metadata::view::MetadataView;
use oci::Digest;
use proto::resource::Block;
use serde_json::{Value, json};

use super::Described;
use super::fields::{Fields, Parsed};
use crate::Result;
use crate::governance::blocks;
use crate::teams::Authority;

impl Described for Blocks {
    fn read(fields: &mut Fields) -> Parsed<(String, Block)> {
        fields.0.entry("repositories").or_insert_with(|| "*".into());
        let (repositories, digest) = (fields.repositories()?, fields.required("digest")?);
        let block = Block {
            reason: fields.required("reason")?,
            by_owner: fields.by_owner()?,
            platforms: Vec::new(),
        };
        Ok((format!("{repositories} {}", digest.to_lowercase()), block))
    }

    fn write(name: &str, block: &Block) -> Value {
        let (repositories, digest) = policy::patterns(name);
        json!({ "repositories": repositories, "digest": digest, "reason": block.reason })
    }

    /// A block can cover several teams' repositories, so its digest and reason may describe another team's image.
    fn is_shown(view: &dyn MetadataView, reader: &Authority, name: &str) -> Result<bool> {
        let digest = Digest::parse(policy::patterns(name).1)?;
        Ok(!blocks::holding(view, &reader.teams(), digest)?.is_empty())
    }
}
