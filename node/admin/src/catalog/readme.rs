//! Reads the READMEs of repositories, and the files that describe a Helm chart or a model. Those files are untrusted
//! input, so their sizes are limited.

use std::io::{self, Read};

use access::Role;
use flate2::read::GzDecoder;
use metadata::policy::Readmes;
use metadata::{difference, query, resource};
use oci::{Descriptor, Manifest, Reference, RepositoryName};
use proto::admin::ReadmeReply;
use proto::resource::Readme;

use super::summary::{Loaded, Manifests};
use super::{Catalog, unknown};
use crate::{AdminError, Change, Principal, Result};

const ARCHIVE_MAX_BYTES: u64 = 8 << 20;
const UNPACKED_MAX_BYTES: u64 = 32 << 20;
const FILE_MAX_BYTES: u64 = 512 << 10;
const README: &str = "README.md";
const VALUES: &str = "values.yaml";
const CHART: &str = "application/vnd.cncf.helm.chart.content.v1.tar+gzip";
/// The layers of documentation in the ModelPack and KitOps formats.
const MODEL_DOCS: [&str; 2] = [
    "application/vnd.cncf.model.doc.",
    "application/vnd.kitops.modelkit.docs.",
];
const NAME_KEYS: [&str; 2] = ["org.opencontainers.image.title", "org.cncf.model.filepath"];

/// How a layer holds its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Packing {
    /// The layer is the README itself.
    Plain,
    Tar,
    TarGzip,
    /// A gzipped archive that has the files in the chart's directory.
    Chart,
}

/// Returns the layer that has the manifest's README.
fn layer_with_readme(manifest: &Manifest) -> Option<(Descriptor, Packing)> {
    let is_named = |layer: &&Descriptor| {
        let mut names = NAME_KEYS
            .iter()
            .filter_map(|key| layer.annotations.get(*key));
        names.any(|name| name.trim_start_matches("./").eq_ignore_ascii_case(README))
    };
    let is_docs = |layer: &Descriptor| {
        MODEL_DOCS
            .iter()
            .any(|start| layer.media_type.as_str().starts_with(start))
    };
    let layers = || manifest.layers().iter();
    let chart = layers().find(|layer| layer.media_type.as_str() == CHART);
    let layer = chart.or_else(|| layers().find(is_named)).or_else(|| {
        layers().find(|layer| is_docs(layer) && layer.media_type.as_str().contains(".tar"))
    })?;
    // oras labels plain files with the tar media type. A layer is therefore unpacked only if it has the media type of a
    // chart or of model documentation.
    let packing = match layer.media_type.as_str() {
        CHART => Packing::Chart,
        media_type if is_docs(layer) && media_type.ends_with(".tar+gzip") => Packing::TarGzip,
        media_type if is_docs(layer) && media_type.ends_with(".tar") => Packing::Tar,
        _ => Packing::Plain,
    };
    Some((layer.clone(), packing))
}

fn too_large(what: &str, limit_bytes: u64) -> String {
    format!(
        "{what} is not shown, because it is larger than {}",
        bytesize::ByteSize(limit_bytes).display().iec()
    )
}

fn read_archive(
    archive: &mut dyn Read,
    packing: Packing,
    reply: &mut ReadmeReply,
) -> io::Result<()> {
    let is_chart = packing == Packing::Chart;
    let mut missing = vec![(README, &mut reply.readme)];
    missing.extend(is_chart.then_some((VALUES, &mut reply.values)));
    for entry in tar::Archive::new(archive).entries()? {
        let mut entry = entry?;
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let path = path.trim_start_matches("./");
        let inner = if is_chart {
            path.split_once('/').unwrap_or_default().1
        } else {
            path
        };
        if let Some(at) = missing
            .iter()
            .position(|(name, _)| name.eq_ignore_ascii_case(inner))
        {
            let (name, text) = missing.remove(at);
            if entry.size() > FILE_MAX_BYTES {
                reply.notes.push(too_large(name, FILE_MAX_BYTES));
            } else {
                let mut bytes = Vec::new();
                entry.read_to_end(&mut bytes)?;
                *text = input::lossy_text(&bytes).into_owned();
            }
        }
        if missing.is_empty() {
            break;
        }
    }
    Ok(())
}

fn unpack(bytes: &[u8], packing: Packing) -> ReadmeReply {
    let mut reply = ReadmeReply::default();
    let reader: Box<dyn Read> = match packing {
        Packing::Plain => {
            return ReadmeReply {
                readme: input::lossy_text(bytes).into_owned(),
                ..reply
            };
        }
        Packing::Tar => Box::new(bytes),
        Packing::TarGzip | Packing::Chart => Box::new(GzDecoder::new(bytes)),
    };
    let mut limited = reader.take(UNPACKED_MAX_BYTES);
    let outcome = read_archive(&mut limited, packing, &mut reply);
    if limited.limit() == 0 {
        let limit = bytesize::ByteSize(UNPACKED_MAX_BYTES).display().iec();
        reply.notes.push(format!(
            "only the first {limit} of the unpacked archive were searched"
        ));
    } else if outcome.is_err() {
        reply
            .notes
            .push("the layer is not a valid archive, so its files are not shown".to_owned());
    }
    reply
}

impl Catalog {
    /// Returns a repository's README. If `reference` is not empty, returns the files of that chart or model instead.
    #[crate::boxed]
    pub async fn readme(
        &self,
        principal: &Principal,
        name: &str,
        reference: &str,
    ) -> Result<ReadmeReply> {
        let name = RepositoryName::parse(name)?;
        principal.require(&name, Role::Pull)?;
        if !reference.is_empty() {
            return self
                .image_readme(principal, name, Reference::parse(reference)?)
                .await;
        }
        self.read(principal, move |view| {
            if !query::repository_exists(view, &name)? {
                return Err(unknown(&name));
            }
            let readme =
                resource::get::<Readmes>(view, name.as_str())?.map(|stored| stored.body.text);
            Ok(ReadmeReply {
                readme: readme.unwrap_or_default(),
                ..ReadmeReply::default()
            })
        })
        .await
    }

    async fn image_readme(
        &self,
        principal: &Principal,
        name: RepositoryName,
        reference: Reference,
    ) -> Result<ReadmeReply> {
        let repository = name.clone();
        let found = self.read(principal, move |view| {
            let digest = difference::resolve(view, &repository, &reference)?;
            let digest = digest.ok_or_else(|| {
                AdminError::NotFound(format!("the image {reference} of {repository}"))
            })?;
            Ok(match Manifests::new(view, &repository).load(&digest)? {
                Loaded::Parsed(manifest, _) => layer_with_readme(&manifest),
                Loaded::Absent | Loaded::TooLarge => None,
            })
        });
        let Some((layer, packing)) = found.await? else {
            return Ok(ReadmeReply::default());
        };
        let (what, limit_bytes) = match packing {
            Packing::Plain => (README, FILE_MAX_BYTES),
            _ => ("the content of the archive", ARCHIVE_MAX_BYTES),
        };
        let note = if layer.size_bytes > limit_bytes {
            too_large(what, limit_bytes)
        } else {
            // Hold a reader permit while reading and unpacking, to limit the number of archives in memory.
            let _turn = self.turn().await?;
            match self.small_blob(&name, &layer).await {
                Some(bytes) => return crate::blocking(move || Ok(unpack(&bytes, packing))).await,
                None => format!(
                    "{what} is not shown, because the layer {} cannot be read now",
                    layer.digest
                ),
            }
        };
        Ok(ReadmeReply {
            notes: vec![note],
            ..ReadmeReply::default()
        })
    }

    /// Sets a repository's README, or removes it if `text` is blank. Requires the role `maintain`.
    #[crate::boxed]
    pub async fn set_readme(
        &self,
        principal: &Principal,
        name: &str,
        text: &str,
    ) -> Result<Change> {
        // Browsers send a form's lines with CRLF.
        let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
        let body = (!text.trim().is_empty()).then_some(Readme { text });
        self.set_about::<Readmes>(principal, name, body).await
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    fn chart(files: &[(&str, &[u8])]) -> Vec<u8> {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for (path, content) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, path, *content).unwrap();
        }
        archive.into_inner().unwrap().finish().unwrap()
    }

    #[test]
    fn a_chart_shows_its_own_files_and_not_those_of_a_dependency() {
        let files: [(&str, &[u8]); 3] = [
            ("app/charts/db/values.yaml", b"of: db"),
            ("app/values.yaml", b"of: app"),
            ("app/Readme.MD", b"\xef\xbb\xbf# App"),
        ];
        let reply = unpack(&chart(&files), Packing::Chart);
        assert_eq!(
            (&*reply.readme, &*reply.values, reply.notes.len()),
            ("# App", "of: app", 0)
        );
    }

    #[test]
    fn a_large_file_and_a_bomb_are_named() {
        let zeros = vec![0; usize::try_from(UNPACKED_MAX_BYTES).unwrap()];
        let files: [(&str, &[u8]); 3] = [
            ("app/values.yaml", &zeros[..600_000]),
            ("app/bomb", &zeros),
            ("app/README.MD", b"late"),
        ];
        let reply = unpack(&chart(&files), Packing::Chart);
        assert_eq!((&*reply.readme, &*reply.values), ("", ""));
        assert_eq!(
            reply.notes,
            [
                "values.yaml is not shown, because it is larger than 512.0 KiB",
                "only the first 32.0 MiB of the unpacked archive were searched"
            ]
        );
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(118), ..Config::default() })]

        #[test]
        fn a_damaged_archive_gives_a_note_or_no_more_than_its_text(at in 0..100_usize, byte: u8) {
            let mut bytes = chart(&[("app/README.MD", b"# App")]);
            let at = at % bytes.len();
            bytes[at] = byte;
            let reply = unpack(&bytes, Packing::Chart);
            prop_assert!(reply.readme.chars().count() <= 5 && reply.notes.len() <= 1, "{reply:?}");
        }
    }
}
