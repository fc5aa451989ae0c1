//! What a client may count on: a blob that it pushed, mounted or found waits for the manifest, but not for ever.
//!
//! The grace begins with a push or a mount. A HEAD that finds a blob promises half of it at least
//! (`registry/src/blobs.rs`), unless the answer says that its node had no quorum (`Argosy-Lag`). All of it is log time.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::push::manifest;
use super::{Client, digest_of};
use crate::history::Content;
use crate::http::{self, Answer, Request};
use crate::report::Check;

/// However long the grace is, a HEAD promises no more.
const PROMISED_MAX_MS: u64 = 30 * 60 * 1000;
/// An answer that took longer may be one whose node wanted to begin a new grace and could not.
const PROMISED_WITHIN: Duration = Duration::from_secs(5);

/// A blob that a manifest may name until some log time.
#[derive(Clone, Debug)]
pub(crate) struct Claim {
    digest: String,
    until_ms: u64,
}

/// Where one is asked for: log time was not earlier when the node answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Asked {
    now_ms: u64,
    at: Instant,
}

impl Client<'_> {
    /// Call this before the request.
    pub(crate) fn ask(&self) -> Asked {
        Asked {
            now_ms: self.world.collection.now_ms(),
            at: Instant::now(),
        }
    }

    /// What a push or a mount gives.
    pub(crate) fn claim(&self, asked: Asked, digest: &str) -> Claim {
        Claim {
            digest: digest.to_owned(),
            until_ms: asked.now_ms + self.world.grace_ms,
        }
    }

    /// Looks for a blob. It is there when there is a claim, however short.
    pub(crate) fn find_blob(&mut self, content: &Content) -> Option<Claim> {
        let path = content.path();
        let request = Request {
            method: "HEAD",
            path: &path,
            ..Request::default()
        };
        let node = self.node();
        let asked = self.ask();
        let answer = http::send(node.1, &request).ok()?;
        let is_promise =
            answer.header("argosy-lag").is_none() && asked.at.elapsed() < PROMISED_WITHIN;
        let promised_ms = match is_promise {
            true => PROMISED_MAX_MS.min(self.world.grace_ms / 2),
            false => 0,
        };
        (answer.status == 200).then(|| Claim {
            digest: content.digest.clone(),
            until_ms: asked.now_ms + promised_ms,
        })
    }

    /// Pushes a manifest once its blob has been collected. The regular load meets that race only by chance.
    pub(crate) fn push_after_collection(&mut self) -> Result<()> {
        let content = |bytes: &[u8], is_blob| Content {
            repository: "late".to_owned(),
            digest: digest_of(bytes),
            is_blob,
        };
        let bytes = self.rng.bytes(1024);
        let blob = content(&bytes, true);
        let claim = self.ensure_blob(&blob.repository, &bytes, &blob.digest);
        let claim = claim.context("failed to push a blob")?;
        let deadline = Instant::now() + Duration::from_secs(120);
        while self.find_blob(&blob).is_some() {
            ensure!(Instant::now() < deadline, "the blob was not collected");
            std::thread::sleep(Duration::from_millis(500));
        }
        let body = manifest((&blob.digest, bytes.len()), &[], "late");
        self.put_manifest(&content(&body, false), "late", &body, &[claim]);
        Ok(())
    }

    /// A manifest was rejected. That is a finding when a blob is missing that was to be there until later; a client that
    /// took longer, because of a fault or a slow machine, has to begin again.
    pub(crate) fn rejected(&self, answer: &Answer, content: &Content, node: u64, claims: &[Claim]) {
        let world = self.world;
        world.rejections.fetch_add(1, Ordering::Relaxed);
        if world.grace_ms == 0 {
            return;
        }
        let now_ms = world.collection.time_after(Instant::now());
        if let Some(reason) = broken(&answer.digests(), claims, now_ms) {
            let text = format!("node {node}: {content:?}: {reason}: {}", answer.codes());
            world.report.found(Check::Rejections, text);
        } else {
            world.late_pushes.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Why a manifest that lacks `missing` should not have been rejected; `None` when no promise was left at `now_ms`, or a
/// little before.
fn broken(missing: &[String], claims: &[Claim], now_ms: Option<u64>) -> Option<String> {
    let Some(now_ms) = now_ms else {
        return Some("no node told log time afterwards".to_owned());
    };
    if missing.is_empty() {
        return Some("nothing is missing".to_owned());
    }
    missing.iter().find_map(|digest| {
        let of_it = claims.iter().filter(|claim| claim.digest == *digest);
        match of_it.map(|claim| claim.until_ms).max() {
            None => Some(format!("{digest} is not one of its blobs")),
            Some(until_ms) if now_ms < until_ms => Some(format!(
                "{digest} was promised for {} ms more",
                until_ms - now_ms
            )),
            Some(_) => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_promise_that_is_over_excuses_a_rejection() {
        let claim = |digest: &str, until_ms| Claim {
            digest: digest.to_owned(),
            until_ms,
        };
        let claims = [claim("a", 10), claim("b", 30), claim("a", 20)];
        let is_broken = |missing: &[&str], now_ms| {
            let missing: Vec<String> = missing.iter().map(|digest| (*digest).to_owned()).collect();
            broken(&missing, &claims, now_ms).is_some()
        };
        assert!(is_broken(&["a"], Some(19)));
        assert!(!is_broken(&["a"], Some(20)));
        assert!(is_broken(&["a", "b"], Some(29)));
        assert!(!is_broken(&["a", "b"], Some(30)));
        assert!(is_broken(&["c"], Some(99)), "nobody asked for it");
        assert!(is_broken(&[], Some(99)), "rejected for another reason");
        assert!(is_broken(&["a"], None));
    }
}
