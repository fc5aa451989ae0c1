//! Generated histories of one cached tag: the upstream moves on, drops a platform and goes back, while clients of two
//! platforms pull and find it up, slow, down or incomplete. `FALLBACK_SEEDS=100..400` runs other histories.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use metadata::cached;
use oci::{Digest, Reference};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::outages::{
    AMD64, ARM64, Build, Site, is_stored, repository, stable, stored_tag, withholding,
};
use super::public::Mode;
use crate::content;

const STEPS: usize = 24;

struct History {
    site: Site,
    /// What the tag has pointed to at the upstream, oldest first, each with the number of its platforms.
    upstream: Vec<(Build, usize)>,
    /// The position in `upstream` of the newest image that a client has pulled.
    floor: usize,
    users: BTreeSet<usize>,
}

impl History {
    fn publish(&mut self, version: usize) {
        let mut build = self.site.publish(&version.to_string());
        let platforms = if version % 4 == 3 { 1 } else { 2 };
        build.index = content::index(&build.platforms, Vec::from_iter(0..platforms));
        self.site.public.publish("app", "stable", &build.index);
        self.upstream.push((build, platforms));
    }

    fn newest(&self) -> &Build {
        &self.upstream.last().unwrap().0
    }

    /// Returns the image's position, and fails if the tag has gone back.
    fn position(&self, served: Digest) -> usize {
        let mut allowed = self.upstream.iter().skip(self.floor);
        let found = allowed.position(|(build, _)| build.index.digest == served);
        self.floor + found.expect("the tag has gone behind an image that a client has pulled")
    }

    /// Asks for the tag, and pulls a platform if the upstream or the cache has it.
    async fn pull(&mut self, platform: Option<usize>) -> Digest {
        let (served, _) = self.site.resolve().await.unwrap();
        let at = self.position(served);
        let (build, platforms) = &self.upstream[at];
        if let Some(platform) = platform.filter(|one| one < platforms) {
            let digest = build.platforms[platform].digest;
            if self.site.get(Reference::Digest(digest)).await.is_ok() {
                self.site.wait_for(|view| is_stored(view, &digest)).await;
                self.users.insert(platform);
                self.floor = at;
            }
        }
        served
    }

    /// Pulls from a working upstream, and waits until the tag is stored.
    async fn pull_newest(&mut self, platform: Option<usize>) {
        let newest = self.newest().index.digest;
        // The result of a slow check holds for a few seconds, even without a TTL.
        super::eventually("the tag is current", async || {
            self.site.resolve().await.unwrap().0 == newest
        })
        .await;
        self.site
            .wait_for(|view| stored_tag(view) == Some(newest))
            .await;
        assert_eq!(self.pull(platform).await, newest);
    }

    fn fallback(&self) -> Digest {
        let view = self.site.world.fixture.images.log.snapshot();
        let images = cached::pullable(&view, &repository(), &stable()).unwrap();
        images.unwrap().fallback.digest
    }

    /// Waits until the fallback is stored for all its users, without another request.
    async fn await_platforms(&self) {
        let (build, platforms) = &self.upstream[self.position(self.fallback())];
        for platform in self.users.range(..platforms) {
            let digest = build.platforms[*platform].digest;
            self.site.wait_for(|view| is_stored(view, &digest)).await;
        }
    }

    /// A slow upstream pins nothing: one request is enough for the tag to advance.
    async fn check_slowly(&mut self) {
        self.site.public.set_mode(Mode::Slow);
        self.pull(None).await;
        let newest = self.newest().index.digest;
        super::eventually("the slow check's image is the fallback", async || {
            self.fallback() == newest
        })
        .await;
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
}

async fn run(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut history = History {
        site: Site::start("0s").await,
        upstream: Vec::new(),
        floor: 0,
        users: BTreeSet::new(),
    };
    history.publish(0);
    history.pull_newest(Some(AMD64)).await;
    let slow_step = random.random_range(0..STEPS);
    for step in 0..STEPS {
        let platform = [Some(AMD64), Some(AMD64), Some(ARM64), None][random.random_range(0..4)];
        let choice = random.random_range(0..10);
        println!("seed {seed}, step {step}: {choice} by {platform:?}");
        match choice {
            _ if step == slow_step => history.check_slowly().await,
            0..3 => history.publish(history.upstream.len()),
            3 => history.publish(random.random_range(0..history.upstream.len())),
            4..7 => history.pull_newest(platform).await,
            7 => {
                let mode = withholding(history.newest(), ARM64);
                history.site.public.set_mode(mode);
                history.pull_newest(platform).await;
            }
            _ => {
                history.site.public.set_mode(Mode::Page(502));
                history.pull(platform).await;
            }
        }
        history.site.public.set_mode(Mode::Page(502));
        history.pull(None).await;
        history.site.public.set_mode(Mode::Up);
        history.await_platforms().await;
    }
}

#[tokio::test]
async fn a_cached_tag_never_goes_back_and_every_platform_in_use_gets_stored() {
    let seeds = stream::iter(crate::seeds("FALLBACK_SEEDS", 0..24));
    seeds
        .for_each_concurrent(24, |seed| Box::pin(run(seed)))
        .await;
}
