//! What lookups cost in a large or old index.

use oci::Algorithm;
use rocksdb::perf::{PerfContext, PerfMetric};
use rocksdb::{BlockBasedOptions, ColumnFamilyDescriptor, Options, WriteBatch};

use super::*;
use crate::rocks::state::deleted_keys_passed;

fn open(directory: &Path) -> LocalIndex {
    let disk = Arc::new(Disk::new(directory, directory, Some(0), 0).unwrap());
    LocalIndex::open(
        &directory.join("local"),
        &directory.join("mark"),
        &BlobOptions::default(),
        disk,
    )
    .unwrap()
}

fn digest(number: u32) -> Digest {
    Digest::of(Algorithm::Sha256, &number.to_be_bytes())
}

#[test]
fn the_pins_of_a_blob_cost_nothing_for_the_dropped_pins_of_others() {
    let directory = tempfile::tempdir().unwrap();
    let index = open(directory.path());
    let pins = family(&index.database, Family::Pins);
    for number in 1..200 {
        index
            .database
            .delete_cf(&pins, [digest(number).to_key(), vec![0; 8]].concat())
            .unwrap();
    }
    assert_eq!(
        deleted_keys_passed(|| assert_eq!(index.pins(&digest(0)).unwrap(), [])),
        0
    );
}

#[test]
fn the_whole_filters_of_an_older_version_are_partitioned_at_the_start() {
    let directory = tempfile::tempdir().unwrap();
    let (mut blocks, mut table) = (BlockBasedOptions::default(), Options::default());
    blocks.set_bloom_filter(10.0, false);
    table.set_block_based_table_factory(&blocks);
    table.set_compression_type(rocksdb::DBCompressionType::None);
    let families = vec![ColumnFamilyDescriptor::new(Family::Blobs.name(), table)];
    let options = crate::rocks::StorageOptions::default().database();
    let old = crate::rocks::open(&directory.path().join("local"), &options, families).unwrap();
    let mut batch = WriteBatch::default();
    for number in 0..40_000 {
        batch.put_cf(
            &family(&old, Family::Blobs),
            digest(number).to_key(),
            [0; 200],
        );
    }
    old.write(batch).unwrap();
    old.flush_cf(&family(&old, Family::Blobs)).unwrap();
    drop(old);

    let index = open(directory.path());
    assert!(index.note(PARTITIONED).unwrap().is_some());
    let blobs = family(&index.database, Family::Blobs);
    let properties = index
        .database
        .property_value_cf(&blobs, "rocksdb.aggregated-table-properties");
    assert!(properties.unwrap().unwrap().contains("# index partitions"));
    let mut counters = PerfContext::default();
    counters.reset();
    assert!(
        index
            .database
            .get_cf(&blobs, digest(7).to_key())
            .unwrap()
            .is_some()
    );
    let read_bytes = counters.metric(PerfMetric::BlockReadByte);
    assert!((1..20_000).contains(&read_bytes), "{read_bytes}");
}
