//! Clients that push, pull, delete and move a tag through every node, whatever else happens.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use ::tests::linearizability::{Action, Operation, Outcome};
use ::tests::rng::Rng;
use bytes::Bytes;
use http::{Method, StatusCode};
use oci::{Algorithm, Digest};
use tokio::time::{Instant, sleep};

use crate::client::{Client, revision};
use crate::cluster::Cluster;
use crate::images::{Content, Image, team_of};
use crate::ledger::Fate;
use crate::lock;
use crate::plan::REGIONS;
use crate::plan::TEAMS;
use crate::report::Rule;

/// Its images are never deleted, because that would move the tag.
const SHARED: &str = "tags/shared";
const CLIENTS: usize = 3;
const PAUSE_MAX_MS: u64 = 6000;
const LIVE_IMAGES: usize = 30;
/// By then no earlier attempt to push the image is still under way.
pub(crate) const SETTLED: Duration = Duration::from_secs(60);
/// The times after an image's deletion at which garbage collection unlinks, condemns and deletes its blobs.
const COLLECTION_AGES: Range<Duration> = Duration::from_secs(230)..Duration::from_secs(330);
const LINEARIZABLE: (&str, &str) = ("argosy-read", "linearizable");

/// Runs until it is dropped.
pub(crate) async fn run(cluster: &Cluster) {
    let mut rng = cluster.fork_rng();
    let versions = [(); 3].map(|()| Arc::new(Image::small(&mut rng, SHARED)));
    let started = Instant::now();
    let client = async |mut rng: Rng| {
        loop {
            sleep(Duration::from_millis(rng.range(0, PAUSE_MAX_MS))).await;
            let Some(client) = any_client(cluster, &mut rng) else {
                continue;
            };
            match rng.index(100) {
                0..19 => drop(client.push_recorded(&any_image(cluster, &mut rng)).await),
                19..24 => revive(client, &mut rng).await,
                24..48 => pull(client, &mut rng).await,
                48..78 => delete(client, &mut rng).await,
                78..81 => add_tag(client, rng.pick(&versions), rng.next()).await,
                _ => move_or_read_tag(client, rng.pick(&versions), &mut rng, started).await,
            }
        }
    };
    futures::future::join_all((0..CLIENTS).map(|_| client(cluster.fork_rng()))).await;
}

fn any_client<'a>(cluster: &'a Cluster, rng: &mut Rng) -> Option<Client<'a>> {
    let running = cluster.running();
    let machine = *running.get(rng.index(running.len()))?;
    Some(Client {
        cluster,
        machine,
        region: rng.index(REGIONS.len()),
    })
}

fn any_repository(rng: &mut Rng) -> String {
    format!("{}/{}", rng.pick(&TEAMS), rng.pick(&["app", "app", "tool"]))
}

fn any_image(cluster: &Cluster, rng: &mut Rng) -> Arc<Image> {
    let (repository, is_index) = (any_repository(rng), rng.percent(15));
    let is_large = rng.percent(35);
    Arc::new(match any_live(cluster, rng, team_of(&repository)) {
        Some(base) if rng.percent(60) => base.derive(rng, &repository, is_index),
        _ => new_base(rng, &repository, is_large),
    })
}

fn new_base(rng: &mut Rng, repository: &str, is_large: bool) -> Image {
    let layers = vec![Content::layer(rng, is_large), Content::layer(rng, false)];
    Image::new(rng, repository, layers, false)
}

pub(crate) fn any_live(cluster: &Cluster, rng: &mut Rng, team: &str) -> Option<Arc<Image>> {
    let mut live = cluster.ledger.with(Fate::Live);
    live.retain(|image| image.team() == team);
    live.get(rng.index(live.len())).cloned()
}

/// Pushes images with large layers at once, through any nodes.
pub(crate) async fn burst(cluster: &Cluster, images: usize) {
    let push = async |mut rng: Rng| {
        let repository = any_repository(&mut rng);
        let image = Arc::new(new_base(&mut rng, &repository, true));
        if let Some(client) = any_client(cluster, &mut rng) {
            drop(client.push_recorded(&image).await);
        }
    };
    futures::future::join_all((0..images).map(|_| push(cluster.fork_rng()))).await;
}

/// Pushes or mounts the layers of a deleted image again, preferably while garbage collection is removing them.
async fn revive(client: Client<'_>, rng: &mut Rng) {
    let ledger = &client.cluster.ledger;
    let mut deleted = ledger.aged(Fate::Deleted, COLLECTION_AGES);
    if deleted.is_empty() || rng.percent(20) {
        deleted = ledger.with(Fate::Deleted);
    }
    if let Some(old) = deleted.get(rng.index(deleted.len())) {
        let repository = format!("{}/{}", old.team(), rng.pick(&["app", "tool"]));
        let image = Arc::new(old.rebuild(rng, &repository));
        if client.push_recorded(&image).await.is_ok() {
            client.cluster.count("revived images");
        }
    }
}

/// Gives an image another tag. The request uploads no blob first, so it also reaches a cluster that takes no pushes.
async fn add_tag(client: Client<'_>, image: &Arc<Image>, number: u64) {
    if client.cluster.ledger.is_live(image) {
        let tag = format!("build{number:x}");
        drop(client.put_new_tag(SHARED, &tag, &image.manifest).await);
    }
}

async fn pull(client: Client<'_>, rng: &mut Rng) {
    let team = *rng.pick(&TEAMS);
    if let Some(image) = any_live(client.cluster, rng, team) {
        drop(client.pull_checked(&image).await);
    }
}

/// The images that are due for deletion, if `kept` live ones are to stay.
pub(crate) fn deletable(cluster: &Cluster, kept: usize) -> Vec<Arc<Image>> {
    let mut live = cluster.ledger.older(Fate::Live, SETTLED);
    live.retain(|image| image.repository != SHARED);
    live.truncate(live.len().saturating_sub(kept));
    [cluster.ledger.older(Fate::Deleting, SETTLED), live].concat()
}

pub(crate) async fn delete_recorded(client: Client<'_>, image: &Arc<Image>) {
    client.cluster.ledger.set(image, Fate::Deleting);
    if client.delete(image).await.is_ok() {
        client.cluster.ledger.set(image, Fate::Deleted);
        client.cluster.count("deletes");
    }
}

/// Also checks that an image which was deleted before stays deleted.
async fn delete(client: Client<'_>, rng: &mut Rng) {
    let due = deletable(client.cluster, LIVE_IMAGES);
    if let Some(image) = due.get(rng.index(due.len())) {
        delete_recorded(client, image).await;
    }
    let deleted = client.cluster.ledger.with(Fate::Deleted);
    if let Some(image) = deleted.get(rng.index(deleted.len())) {
        let target = format!("/v2/{}/manifests/{}", image.repository, image.tag);
        let response = client
            .request(Method::GET, &target, &[LINEARIZABLE], Bytes::new())
            .await;
        if response.is_ok_and(|response| response.status() == StatusCode::OK) {
            client.cluster.found(
                Rule::WrongAnswer,
                format!("machine {} serves the deleted {image}", client.machine),
            );
        }
    }
}

async fn move_or_read_tag(
    client: Client<'_>,
    version: &Arc<Image>,
    rng: &mut Rng,
    started: Instant,
) {
    let is_write = rng.percent(50);
    if !client.cluster.ledger.is_live(version) {
        return drop(client.push_recorded(version).await);
    }
    let now_ns = || u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX);
    let history = &client.cluster.ledger.shared_tag;
    // Others may see a write before it returns.
    let position = lock(history).len();
    lock(history).push(Operation {
        action: if is_write {
            Action::Put(version.manifest.digest)
        } else {
            Action::Get
        },
        outcome: Outcome::Unknown,
        called_at_ns: now_ns(),
        returned_at_ns: 0,
        revision: None,
    });
    let (outcome, response) = if is_write {
        let Ok(response) = client
            .put_manifest(SHARED, "latest", &version.manifest)
            .await
        else {
            return;
        };
        (Outcome::Done, response)
    } else {
        let target = format!("/v2/{SHARED}/manifests/latest");
        // Without the header, a node reads at its configured level, `tags`.
        let level: &[_] = if rng.percent(50) {
            &[LINEARIZABLE]
        } else {
            &[]
        };
        let Ok(response) = client
            .request(Method::GET, &target, level, Bytes::new())
            .await
        else {
            return;
        };
        if level.is_empty() && response.headers().contains_key("argosy-lag") {
            return client.cluster.count("stale tag reads");
        }
        let seen = match response.status() {
            StatusCode::OK => Some(Digest::of(Algorithm::Sha256, response.body())),
            StatusCode::NOT_FOUND => None,
            _ => return,
        };
        (Outcome::Seen(seen), response)
    };
    client.cluster.count("tag operations");
    let operation = &mut lock(history)[position];
    operation.outcome = outcome;
    operation.returned_at_ns = now_ns();
    operation.revision = revision(&response);
}
