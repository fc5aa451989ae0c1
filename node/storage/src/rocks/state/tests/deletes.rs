//! What scans cost after a mass delete.

use std::time::Duration;

use super::*;

fn write(state: &RocksState, keys: impl Iterator<Item = u32>, value: Option<&[u8]>) {
    let change = |key: u32| {
        (
            [b"k", &key.to_be_bytes()[..]].concat(),
            value.map(<[u8]>::to_vec),
        )
    };
    state
        .commit(keys.map(change).collect(), applied(1))
        .unwrap();
}

/// The first `limit` keys, and the deleted ones on the way.
fn scan(state: &RocksState, limit: usize) -> (Vec<u32>, u64) {
    let mut keys = Vec::new();
    let mut visit = |key: &[u8], _: &[u8]| {
        keys.push(u32::from_be_bytes(key[1..].try_into().unwrap()));
        if keys.len() == limit {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    };
    let passed = deleted_keys_passed(|| {
        state
            .read(&mut |view| view.scan(b"k", None, &mut visit))
            .unwrap()
    });
    (keys, passed)
}

#[test]
fn the_first_key_steps_over_each_deleted_one_once() {
    let directory = temp();
    let state = open(&directory);
    write(&state, 0..6000, Some(b""));
    write(&state, 0..500, None);
    assert_eq!(scan(&state, 1), (vec![500], 500));
    assert_eq!(scan(&state, 1), (vec![500], 0));
    // Too large for the lookups to be inherited.
    write(&state, 500..5500, None);
    assert_eq!(scan(&state, 1), (vec![5500], 5000));
    write(&state, 7..8, Some(b""));
    assert_eq!(scan(&state, 1), (vec![7], 0));
}

#[test]
fn a_pile_of_deleted_keys_is_compacted_once_a_scan_has_met_it() {
    let directory = temp();
    let state = open(&directory);
    write(&state, 0..20_002, Some(b""));
    write(&state, 1..20_001, None);
    assert_eq!(scan(&state, 2), (vec![0, 20_001], 20_000));
    let is_compacted = (0..1200).any(|_| {
        // Like a tick: RocksDB flushes at the next write.
        write(&state, 0..1, Some(b""));
        std::thread::sleep(Duration::from_millis(50));
        scan(&state, 2) == (vec![0, 20_001], 0)
    });
    assert!(is_compacted);
}

#[test]
fn a_compacted_file_holds_one_table_so_that_its_deletes_rewrite_no_other() {
    let directory = temp();
    let state = open(&directory);
    let generation = state.generation();
    let (database, keys) = (generation.database(), family(generation.database(), KEYS));
    for index in 1..=2 {
        let changes = [b"a1", b"a2", b"b1", b"c1"].map(|key| (key.to_vec(), Some(vec![1])));
        state.commit(changes.into(), applied(index)).unwrap();
        database.flush_cf(&keys).unwrap();
    }
    database.compact_range_cf(&keys, None::<&[u8]>, None::<&[u8]>);
    let files = database.live_files().unwrap().into_iter();
    let files = files.filter(|file| file.column_family_name == KEYS);
    let mut tables =
        Vec::from_iter(files.map(|file| [file.start_key.unwrap()[0], file.end_key.unwrap()[0]]));
    tables.sort_unstable();
    assert_eq!(tables, [*b"aa", *b"bb", *b"cc"]);
}
