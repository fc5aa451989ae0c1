use std::assert_matches;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use airgap::{File, Inventory, Source};
use oci::{Algorithm, Digest};
use proptest::prelude::*;
use trust::signing::SigningKey;

use crate::{ArchiveError, Destination, Identities, Recipient, Writer, Written, open_snapshot};

/// Returns the size that was predicted too.
fn write(to: &Destination, blobs: &[Vec<u8>]) -> (Written, u64) {
    let keys = tempfile::tempdir().unwrap();
    let key = Arc::new(SigningKey::create(&keys.path().join("key")).unwrap());
    // SHA-512 names do not fit a tar header.
    let file = |blob: &Vec<u8>| File {
        digest: Digest::of([Algorithm::Sha256, Algorithm::Sha512][blob.len() % 2], blob),
        size: blob.len() as u64,
    };
    let files: std::collections::BTreeMap<_, _> =
        blobs.iter().map(|blob| (file(blob), blob)).collect();
    let inventory = Inventory {
        id: "id".to_owned(),
        source: Source {
            cluster: "cluster".to_owned(),
            revision: 1,
        },
        files: files.keys().copied().collect(),
        ..Inventory::default()
    };
    let json = inventory.to_json().unwrap();
    let mut writer = Writer::create(to, &inventory, &json, &key).unwrap();
    for (file, blob) in files.iter().rev() {
        writer.file(file).unwrap();
        writer.write(blob).unwrap();
    }
    (writer.finish().unwrap(), to.size(&inventory, &json, &key).0)
}

fn verify(path: &Path, identities: &Identities) -> Result<usize, ArchiveError> {
    let archive = open_snapshot(path, identities)?;
    archive.verify(&archive.inventory.files, |_| {})?;
    Ok(archive.inventory.files.len())
}

fn to(path: std::path::PathBuf) -> Destination {
    Destination {
        path,
        ..Destination::default()
    }
}

#[test]
fn no_flipped_byte_and_no_truncation_passes() {
    let directory = tempfile::tempdir().unwrap();
    let to = to(directory.path().join("x.tar"));
    write(&to, &[vec![1; 30], vec![2; 31]]);
    let good = fs::read(&to.path).unwrap();
    assert_eq!(verify(&to.path, &Identities::default()).unwrap(), 2);
    for at in (0..good.len()).step_by(7) {
        let mut flipped = good.clone();
        flipped[at] ^= 1 << (at % 8);
        for bad in [&flipped[..], &good[..at]] {
            fs::write(&to.path, bad).unwrap();
            assert!(
                verify(&to.path, &Identities::default()).is_err(),
                "byte {at}"
            );
        }
    }
}

#[test]
fn a_directory_has_no_links_and_no_extra_blobs() {
    let directory = tempfile::tempdir().unwrap();
    let to = to(directory.path().join("x"));
    write(&to, &[vec![1; 30]]);
    fs::write(to.path.join("receipt.json"), "").unwrap();
    verify(&to.path, &Identities::default()).unwrap();

    let blob = to.path.join(crate::layout::blob_path(&Digest::of(
        Algorithm::Sha256,
        &[1; 30],
    )));
    fs::copy(&blob, blob.with_file_name("extra")).unwrap();
    assert_matches!(
        verify(&to.path, &Identities::default()),
        Err(ArchiveError::Damaged(_))
    );
    fs::rename(
        blob.with_file_name("extra"),
        directory.path().join("outside"),
    )
    .unwrap();
    fs::remove_file(&blob).unwrap();
    std::os::unix::fs::symlink("../../../outside", &blob).unwrap();
    assert_matches!(
        verify(&to.path, &Identities::default()),
        Err(ArchiveError::UnsafePath(_))
    );
}

#[test]
fn an_inventory_past_the_limit_is_not_read() {
    let directory = tempfile::tempdir().unwrap();
    let to = to(directory.path().join("x"));
    write(&to, &[]);
    let inventory = fs::File::create(to.path.join(crate::layout::INVENTORY)).unwrap();
    inventory.set_len(Inventory::MAX_BYTES + 1).unwrap();
    let refused = verify(&to.path, &Identities::default());
    assert_matches!(
        refused,
        Err(ArchiveError::Format(airgap::FormatError::TooLarge { .. }))
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn what_is_written_reads_back_within_its_limits(
        sizes in proptest::collection::btree_set(prop_oneof![0..1100_usize, 60_000..140_000_usize], 0..5),
        part_bytes in proptest::option::of(65_536..100_000_u64),
        is_encrypted: bool,
    ) {
        let directory = tempfile::tempdir().unwrap();
        let (identity, recipient) = Identities::generate();
        fs::write(directory.path().join("identity"), format!("\u{feff}{}", identity.replace('\n', "\r\n"))).unwrap();
        let recipients = if is_encrypted { Recipient::resolve(&recipient).unwrap() } else { Vec::new() };
        let to = Destination { path: directory.path().join("x.tar"), part_bytes, recipients };
        let (written, predicted) = write(&to, &Vec::from_iter(sizes.iter().map(|size| vec![7; *size])));

        let lengths: Vec<u64> = written.paths.iter().map(|path| path.metadata().unwrap().len()).collect();
        prop_assert!(lengths.iter().all(|length| *length <= part_bytes.unwrap_or(u64::MAX)));
        prop_assert_eq!(lengths.iter().sum::<u64>(), written.bytes);
        prop_assert!((written.bytes..=written.bytes + 2048 * u64::from(is_encrypted)).contains(&predicted));
        prop_assert_eq!(verify(&to.path, &Identities::load(&directory.path().join("identity")).unwrap()).unwrap(), sizes.len());
    }
}
