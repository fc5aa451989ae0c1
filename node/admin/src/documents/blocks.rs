//! The document format of blocks. An entry does not list the platforms of an index, which [`crate::blocks`] fills in.

use ::policy::block::Blocks;
use metadata::policy;
use proto::resource::Block;
use serde_json::{Value, json};

use super::Described;
use super::fields::{Fields, Parsed};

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
}
