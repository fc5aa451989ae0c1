//! Caches whose capacity is a number of bytes.

use std::hash::Hash;

use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};

/// A cache value that can estimate its memory use in bytes, including its key.
pub(crate) trait Weighed {
    fn weight(&self) -> usize;
}

#[derive(Clone)]
pub(crate) struct ByBytes;

impl<K, V: Weighed> Weighter<K, V> for ByBytes {
    fn weight(&self, _key: &K, value: &V) -> u64 {
        value.weight() as u64
    }
}

pub(crate) type ByteCache<K, V> = Cache<K, V, ByBytes>;

/// Creates a cache that holds at most `bytes` bytes. The cache has a single shard, because a value must fit into one
/// shard, and more shards would each be smaller. Cache hits take only a read lock, so they do not block each other.
pub(crate) fn of_bytes<K: Eq + Hash, V: Weighed + Clone>(bytes: u64) -> ByteCache<K, V> {
    let mut options = OptionsBuilder::new();
    options
        .shards(1)
        .estimated_items_capacity(16_000)
        .weight_capacity(bytes);
    let options = options
        .build()
        .expect("the cache's item capacity and weight capacity should both be set");
    Cache::with_options(
        options,
        ByBytes,
        DefaultHashBuilder::default(),
        DefaultLifecycle::default(),
    )
}
