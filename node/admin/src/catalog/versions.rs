//! Sorts tags as versions.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A sort key that puts the highest version first. Tags that are not versions come last, sorted by name.
pub(super) type VersionKey = (Reverse<Option<Version>>, String);

/// A tag of the form `[v]NUMBER[.NUMBER]...[SUFFIX]`. A higher version compares as greater.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    /// False for a bare number of more than three digits. Such a number is usually a date, a build number or a commit, so
    /// it ranks below `1.0`.
    is_certain: bool,
    numbers: Vec<u64>,
    /// True if no suffix follows the numbers. As in Semantic Versioning, `1.2.0` is higher than `1.2.0-rc1`.
    is_release: bool,
    /// The suffix, as pairs of text and the number that follows it, so that `rc10` is higher than `rc9`.
    suffix: Vec<(String, u64)>,
}

fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(
        text.find(|c: char| !c.is_ascii_digit())
            .unwrap_or(text.len()),
    )
}

impl Version {
    fn parse(tag: &str) -> Option<Version> {
        let bare = tag.strip_prefix(['v', 'V']).unwrap_or(tag);
        let (digits, mut rest) = split_digits(bare);
        let mut numbers = vec![digits.parse().ok()?];
        while let Some((digits, after)) = rest.strip_prefix('.').map(split_digits)
            && let Ok(number) = digits.parse()
        {
            numbers.push(number);
            rest = after;
        }
        let is_marked = numbers.len() > 1 || bare != tag;
        // A commit hash such as `1a2b3c4` also starts with a digit, but is not a version.
        if !is_marked && rest.starts_with(char::is_alphabetic) {
            return None;
        }
        let mut suffix = Vec::new();
        while !rest.is_empty() {
            let (text, tail) = rest.split_at(
                rest.find(|c: char| c.is_ascii_digit())
                    .unwrap_or(rest.len()),
            );
            let (digits, after) = split_digits(tail);
            suffix.push((text.to_owned(), digits.parse().unwrap_or(0)));
            rest = after;
        }
        Some(Version {
            is_certain: is_marked || digits.len() <= 3,
            numbers,
            is_release: suffix.is_empty(),
            suffix,
        })
    }
}

/// Returns the key that sorts `tag` as a version if `by_version` is true, and by name otherwise.
pub(super) fn key(tag: &str, by_version: bool) -> VersionKey {
    let version = by_version.then(|| Version::parse(tag)).flatten();
    (Reverse(version), tag.to_owned())
}

/// Collects one page: the `limit` items with the lowest keys after the cursor `after`. Other items are not kept in
/// memory.
pub(super) struct Firsts<K, V> {
    after: Option<K>,
    limit: usize,
    items: BTreeMap<K, V>,
}

impl<K: Ord, V> Firsts<K, V> {
    pub(super) fn new(after: Option<K>, limit: usize) -> Self {
        Firsts {
            after,
            limit,
            items: BTreeMap::new(),
        }
    }

    /// Adds an item, unless an item with this key has been added before.
    pub(super) fn offer(&mut self, key: K, value: V) {
        if self.after.as_ref().is_none_or(|after| key > *after) {
            self.items.entry(key).or_insert(value);
            if self.items.len() > self.limit {
                self.items.pop_last();
            }
        }
    }

    pub(super) fn into_values(self) -> Vec<V> {
        self.items.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    #[test]
    fn the_highest_version_comes_first() {
        let sorted = "v10 2 1.10.0 1.10.0-rc10 1.10.0-rc9 1.10.0-alpine v1.9.3 1.9 20270104 4711 1a2b3c4 latest main";
        let mut tags = Vec::from_iter(sorted.split(' ').rev());
        tags.sort_by_key(|tag| key(tag, true));
        assert_eq!(tags.join(" "), sorted);
    }

    proptest::proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(96), ..Config::default() })]

        #[test]
        fn pages_return_every_tag_once(tags in proptest::collection::btree_set("[v0-9a][0-9.a-]{0,24}", 0..20)) {
            let mut listed: Vec<&String> = Vec::new();
            loop {
                let mut page = Firsts::new(listed.last().map(|tag| key(tag, true)), 3);
                tags.iter().for_each(|tag| page.offer(key(tag, true), tag));
                let page = page.into_values();
                if page.is_empty() {
                    break;
                }
                listed.extend(page);
            }
            listed.sort();
            assert_eq!(listed, Vec::from_iter(&tags));
        }
    }
}
