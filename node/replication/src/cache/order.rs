//! The order in which cached blobs are evicted. Pure.

use std::collections::{BTreeMap, HashMap};

use oci::Digest;

/// So many of the blobs used last are remembered in their order over a restart; the others count as older than these.
const REMEMBERED: usize = 16_384;
/// Without a pull for this long, a blob ranks with those that were only prefetched.
const IN_USE_MS: u64 = 7 * 86_400_000;

/// Why a blob is in the cache. Lower ranks are evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// Its last tag has moved on, and nobody has pulled it since.
    Superseded,
    /// Nobody has asked for it yet.
    Prefetched,
    /// A client or an operator has.
    Used,
}

const RANKS: [Rank; 3] = [Rank::Superseded, Rank::Prefetched, Rank::Used];

/// Blobs and their lengths, by rank and then the least recently used first.
#[derive(Debug, Default)]
pub(super) struct Order {
    /// Without the held ones.
    by_use: BTreeMap<(Rank, u64), Digest>,
    known: HashMap<Digest, Known>,
    /// Blobs that are not evicted, present or not, each with the number of its holds.
    held: HashMap<Digest, usize>,
    uses: u64,
    bytes: u64,
    is_noted: bool,
    /// Log time.
    pub(super) now_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    size_bytes: u64,
    place: (Rank, u64),
    used_ms: u64,
}

impl Order {
    /// A blob is here, and was just used.
    pub(super) fn add(&mut self, digest: Digest, size_bytes: u64) {
        self.insert(digest, size_bytes, Rank::Used, self.now_ms);
    }

    fn insert(&mut self, digest: Digest, size_bytes: u64, rank: Rank, used_ms: u64) {
        self.remove(&digest);
        self.uses += 1;
        let place = (rank, self.uses);
        if !self.held.contains_key(&digest) {
            self.by_use.insert(place, digest);
        }
        self.known.insert(
            digest,
            Known {
                size_bytes,
                place,
                used_ms,
            },
        );
        self.bytes += size_bytes;
        self.is_noted = false;
    }

    /// A blob is used, if it is here.
    pub(super) fn touch(&mut self, digest: &Digest) {
        self.set_rank(digest, Rank::Used);
    }

    /// Makes a blob the newest of a rank, if it is here.
    pub(super) fn set_rank(&mut self, digest: &Digest, rank: Rank) {
        if let Some(known) = self.known.get(digest).copied() {
            self.insert(*digest, known.size_bytes, rank, self.now_ms);
        }
    }

    /// [`Order::set_rank`], unless that would lower it.
    pub(super) fn raise(&mut self, digest: &Digest, rank: Rank) {
        if let Some(known) = self.known.get(digest) {
            self.set_rank(digest, rank.max(known.place.0));
        }
    }

    pub(super) fn remove(&mut self, digest: &Digest) {
        if let Some(known) = self.known.remove(digest) {
            self.by_use.remove(&known.place);
            self.bytes -= known.size_bytes;
        }
    }

    pub(super) fn hold(&mut self, digest: Digest) {
        *self.held.entry(digest).or_default() += 1;
        if let Some(known) = self.known.get(&digest) {
            self.by_use.remove(&known.place);
        }
    }

    pub(super) fn release(&mut self, digest: &Digest) {
        match self.held.get_mut(digest) {
            Some(holds @ 2..) => *holds -= 1,
            _ => {
                self.held.remove(digest);
                self.by_use
                    .extend(self.known.get(digest).map(|known| (known.place, *digest)));
            }
        }
    }

    pub(super) fn contains(&self, digest: &Digest) -> bool {
        self.known.contains_key(digest)
    }

    /// The next to be evicted.
    pub(super) fn oldest(&self) -> Option<Digest> {
        let (&(rank, number), first) = self.by_use.first_key_value()?;
        let is_stale = |(place, digest): &(&(Rank, u64), &Digest)| {
            rank == Rank::Prefetched
                && place.1 < number
                && self.known[*digest].used_ms + IN_USE_MS < self.now_ms
        };
        let stale = self.by_use.range((Rank::Used, 0)..).next().filter(is_stale);
        Some(*stale.map_or(first, |(_, digest)| digest))
    }

    pub(super) fn len(&self) -> usize {
        self.known.len()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the size of the cached blobs that no `Hold` protects from eviction.
    pub(super) fn evictable_bytes(&self) -> u64 {
        let held = self.held.keys().filter_map(|digest| self.known.get(digest));
        self.bytes - held.map(|known| known.size_bytes).sum::<u64>()
    }

    /// A line for each blob, the oldest first; `None` when it is as it was the last time.
    pub(super) fn note(&mut self) -> Option<Vec<u8>> {
        if std::mem::replace(&mut self.is_noted, true) {
            return None;
        }
        let mut all = Vec::from_iter(&self.known);
        all.sort_unstable_by_key(|(_, known)| known.place.1);
        let newest = all[all.len().saturating_sub(REMEMBERED)..].iter();
        let lines = newest
            .map(|(digest, known)| format!("{digest} {} {}\n", known.place.0 as u8, known.used_ms));
        Some(String::from_iter(lines).into_bytes())
    }

    /// Uses blobs in the order that was noted. Version 0.3.0 noted only digests. A bad line is skipped: this is a hint.
    pub(super) fn recall(&mut self, note: &[u8]) {
        for line in String::from_utf8_lossy(note).lines() {
            let mut words = line.split(' ');
            if let Some(digest) = words.next().and_then(|word| Digest::parse(word).ok())
                && let Some(known) = self.known.get(&digest).copied()
            {
                let rank = words
                    .next()
                    .and_then(|word| RANKS.get(word.parse::<usize>().ok()?));
                let used_ms = words
                    .next()
                    .and_then(|word| word.parse().ok())
                    .unwrap_or(self.now_ms);
                self.insert(
                    digest,
                    known.size_bytes,
                    *rank.unwrap_or(&Rank::Used),
                    used_ms.min(self.now_ms),
                );
            }
        }
        self.is_noted = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use oci::Algorithm;

    fn digest(text: &str) -> Digest {
        Digest::of(Algorithm::Sha256, text.as_bytes())
    }

    fn of(texts: &[&str]) -> Order {
        let mut order = Order::default();
        for text in texts {
            order.add(digest(text), text.len() as u64);
        }
        order
    }

    fn drained(mut order: Order) -> Vec<Digest> {
        let mut digests = Vec::new();
        while let Some(oldest) = order.oldest() {
            order.remove(&oldest);
            digests.push(oldest);
        }
        assert_eq!((order.len(), order.bytes()), (0, 0));
        digests
    }

    #[test]
    fn what_was_used_last_goes_last() {
        let mut order = of(&["a", "bb", "ccc"]);
        order.touch(&digest("a"));
        order.touch(&digest("unknown"));
        order.add(digest("bb"), 2);
        assert_eq!((order.len(), order.bytes()), (3, 6));
        assert!(order.contains(&digest("a")) && !order.contains(&digest("unknown")));
        assert_eq!(drained(order), ["ccc", "a", "bb"].map(digest));
    }

    #[test]
    fn the_order_survives_in_a_note() {
        let mut before = of(&["a", "b", "gone", "c"]);
        before.touch(&digest("a"));
        let note = before.note().unwrap();
        assert_eq!(before.note(), None, "nothing was used since");
        before.touch(&digest("a"));
        assert!(before.note().is_some());
        let mut after = of(&["a", "b", "c", "new"]);
        after.recall(&note);
        after.recall(b"no digest\n\xff");
        assert_eq!(drained(after), ["new", "b", "c", "a"].map(digest));
    }

    #[test]
    fn a_note_is_bounded() {
        let mut order = Order::default();
        for number in 0..=REMEMBERED {
            order.add(digest(&number.to_string()), 1);
        }
        let note = String::from_utf8(order.note().unwrap()).unwrap();
        assert_eq!(note.lines().count(), REMEMBERED);
        assert!(note.starts_with(&digest("1").to_string()));
    }

    #[test]
    fn builds_that_nobody_pulled_go_first_also_after_a_restart() {
        let names = ["stale", "production", "build", "superseded"];
        let mut order = of(&names);
        order.now_ms = IN_USE_MS + 1;
        order.touch(&digest("production"));
        order.raise(&digest("production"), Rank::Prefetched);
        order.set_rank(&digest("build"), Rank::Prefetched);
        order.set_rank(&digest("superseded"), Rank::Superseded);
        let mut restarted = of(&names);
        restarted.now_ms = order.now_ms;
        restarted.recall(&order.note().unwrap());
        for order in [order, restarted] {
            assert_eq!(
                drained(order),
                ["superseded", "stale", "build", "production"].map(digest)
            );
        }
    }

    #[test]
    fn a_note_of_version_0_3_keeps_its_order() {
        let mut order = of(&["a", "b"]);
        order.recall(format!("{}\n{}", digest("b"), digest("a")).as_bytes());
        assert_eq!(drained(order), ["b", "a"].map(digest));
    }

    #[test]
    fn a_held_blob_stays_until_its_last_hold_ends() {
        let mut order = of(&["a"]);
        ["a", "a", "later"]
            .map(digest)
            .into_iter()
            .for_each(|one| order.hold(one));
        order.add(digest("later"), 5);
        order.release(&digest("a"));
        assert_eq!((order.oldest(), order.bytes()), (None, 6));
        ["later", "a"]
            .map(digest)
            .iter()
            .for_each(|one| order.release(one));
        assert_eq!(drained(order), ["a", "later"].map(digest));
    }
}
