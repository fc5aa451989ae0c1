//! Objects that rot on MinIO's disk, go missing, or go back in time.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::images::{Image, Registry};
use super::{eventually, must};
use crate::client::digest_of;
use crate::cluster::Cluster;
use crate::nemesis::Stage;
use crate::outside::Outside;
use crate::report::Check;
use ::tests::rng::Rng;

const OWNER: &str = "argosy/owner";
const METADATA: &str = "argosy/metadata";
const SCRUB_TIME: Duration = Duration::from_secs(6);

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

impl Outside {
    /// MinIO keeps each object as a directory with `xl.meta`.
    fn keys(&self, folder: &str) -> Vec<String> {
        let (mut keys, mut open) = (Vec::new(), vec![self.objects.join(folder)]);
        while let Some(path) = open.pop() {
            if path.join("xl.meta").exists() {
                let key = path.strip_prefix(&self.objects).unwrap_or(&path);
                keys.push(key.to_string_lossy().into_owned());
            } else {
                open.extend(entries(&path));
            }
        }
        keys
    }

    /// A small object's content is at the end of `xl.meta`.
    fn rot(&self, key: &str) -> Result<()> {
        let directory = self.objects.join(key);
        let part = entries(&directory)
            .map(|one| one.join("part.1"))
            .find(|one| one.exists());
        let file = part.unwrap_or_else(|| directory.join("xl.meta"));
        let mut bytes = fs::read(&file)?;
        let at = bytes.len().saturating_sub(9);
        *bytes.get_mut(at).context("an empty file")? ^= 1;
        Ok(fs::write(file, bytes)?)
    }

    fn request(&self, method: &str, key: &str, body: &[u8]) -> Result<Vec<u8>> {
        let answer = Registry::open(self.minio).send(method, &format!("/images/{key}"), body)?;
        Ok(answer.body)
    }
}

fn note(stage: &Stage<'_>, outcome: Result<()>) {
    if let Err(error) = outcome {
        stage.report.found(Check::Health, format!("{error:#}"));
    }
}

fn scrub(cluster: &Cluster) -> Result<()> {
    must(cluster, "scrub start")?;
    std::thread::sleep(SCRUB_TIME);
    Ok(())
}

/// Waits until both checkpoints are newer than the objects `old`. The leader's own check of the log is too slow for a run.
fn rewrite_journal(cluster: &Cluster, outside: &Outside, old: &[String]) -> Result<()> {
    eventually(|| {
        let owner = String::from_utf8(outside.request("GET", OWNER, &[])?)?;
        let Some(key) = old.iter().find(|key| owner.contains(*key)) else {
            return Ok(());
        };
        scrub(cluster)?;
        anyhow::bail!("a scrub does not replace {key}")
    })
}

/// Damages a new image's layer, and an object of the metadata. The layer must be replaced from a cache, or be named by `health`,
/// and the metadata must be written again.
pub(crate) fn damage(stage: &Stage<'_>, rng: &mut Rng, rots: bool) -> Result<String> {
    let outside = stage.outside.context("this fault needs --wide")?;
    let (image, cluster) = (Image::new("victim", rng.next()), stage.cluster);
    let node = Registry::node(cluster.node(stage.any(rng)).http);
    eventually(|| node.push("victim", &image))?;
    let folder = format!(
        "argosy/blobs/{}",
        digest_of(image.layer()).replace(':', "/")
    );
    let (keys, metadata) = (outside.keys(&folder), outside.keys(METADATA));
    ensure!(
        !keys.is_empty() && !metadata.is_empty(),
        "nothing to damage"
    );
    // Of this blob only: any other would be an outage that was taken for loss.
    stage
        .report
        .expect_error(&format!("is damaged digest={}", digest_of(image.layer())));
    let other = rng.pick(&metadata).clone();
    for key in keys.iter().chain([&other]) {
        let done = if rots {
            outside.rot(key)
        } else {
            outside.request("DELETE", key, &[]).map(drop)
        };
        // Compaction may have been faster.
        done.or_else(|error| if *key == other { Ok(()) } else { Err(error) })?;
    }
    let noticed = eventually(|| {
        let is_replaced = outside.keys(&folder).iter().any(|key| !keys.contains(key));
        if is_replaced
            || cluster
                .ask(1, &["health"])
                .1
                .contains(&format!("victim:{}", image.tag))
        {
            return Ok(());
        }
        // A request starts the pass anew, so one that runs must be left to end.
        if !must(cluster, "bucket status")?.contains("scrub: running") {
            scrub(cluster)?;
        }
        anyhow::bail!("{keys:?} is neither replaced nor reported")
    });
    note(stage, noticed);
    note(stage, rewrite_journal(cluster, outside, &metadata));
    note(
        stage,
        eventually(|| {
            node.push("victim", &image)
                .and_then(|()| node.pull("victim", &image))
        }),
    );
    let what = if rots { "rot" } else { "are deleted" };
    Ok(format!("a layer and {other} {what}"))
}

/// The owner object and the metadata go back some seconds, as after a failover to a replica.
pub(crate) fn roll_back(stage: &Stage<'_>) -> Result<String> {
    let outside = stage.outside.context("this fault needs --wide")?;
    let get = || outside.request("GET", OWNER, &[]);
    let (owner, kept) = (eventually(get)?, outside.keys(METADATA));
    let mut last = owner.clone();
    for _ in 0..3 {
        last = eventually(|| {
            get()
                .ok()
                .filter(|now| *now != last)
                .context("no heartbeat")
        })?;
    }
    let lost = Vec::from_iter(
        outside
            .keys(METADATA)
            .into_iter()
            .filter(|key| !kept.contains(key)),
    );
    stage
        .report
        .expect_error("the bucket has gone back in time");
    outside.request("PUT", OWNER, &owner)?;
    for key in &lost {
        outside.request("DELETE", key, &[])?;
    }
    let noticed = eventually(|| {
        let said = stage.cluster.ask(1, &["health"]).1;
        ensure!(
            said.contains("back in time"),
            "health does not name the rollback"
        );
        Ok(())
    });
    note(stage, noticed);
    Ok(format!(
        "the bucket goes back in time, and loses {} objects",
        lost.len()
    ))
}
