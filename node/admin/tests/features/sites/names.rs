//! What an original name reaches at a far site that has upstreams, rules and sets of its own.

use std::assert_matches;

use admin::airgap::{ImportReport, ImportStatus};
use admin::{AdminError, Review, ReviewOptions, Reviewed as _};
use airgap::Selection;
use futures::TryStreamExt as _;
use metadata::query;
use mirror::cache::Wanted;
use oci::{DOCKER_HUB, Digest, Reference, Tag};
use policy::{ManifestRequest, PolicyError, Pull};
use proto::admin::{AddUpstreamRequest, ApplyRequest, SetImageStatus};
use proto::resource::{RemoteEndpoint, Upstream};
use registry::content::Source as _;
use serde_json::json;

use super::public::Public;
use super::site::{Archive, Flags, Site};
use super::{await_pruning, eventually};
use crate::content::{self, Content, KEYS, digest_of};
use crate::world::{OPERATOR, name, request};

const HUB: Option<&str> = Some(DOCKER_HUB);
const NGINX: &str = "library/nginx";
/// The repository of nginx at the source, and so also of its imports.
const STORED: &str = "hub/library/nginx";

/// Docker Hub, a source that caches it as `hub`, and a far side.
struct Sites {
    public: Public,
    near: Site,
    far: Site,
    /// The content of every blob so far.
    blobs: Vec<String>,
}

fn pattern(repositories: &str) -> Selection {
    Selection {
        repositories: vec![repositories.to_owned()],
        ..Selection::default()
    }
}

/// Applies a set, all of whose images must be found.
async fn apply(site: &Site, set: &str, line: &str) {
    site.apply(set, &[line]).await;
    assert_eq!(only_line(site, set).await.state, "ready");
}

async fn only_line(site: &Site, set: &str) -> SetImageStatus {
    let found = site.sets().await.into_iter().find(|one| one.name == set);
    let [line] = found.unwrap().images.try_into().unwrap();
    line
}

/// Returns the warnings. The removal must need no confirmation.
async fn remove_set(site: &Site, set: &str) -> Vec<String> {
    let review = Review::new(ReviewOptions::default());
    let governance = site.world.governance.reviewed(&review);
    governance.remove(OPERATOR, "imageset", set).await.unwrap();
    review.plan().unwrap().warnings
}

async fn delete(site: &Site, repository: &str, digest: Digest) {
    let (catalog, digest) = (&site.world.catalog, digest.to_string());
    let deleted = catalog.delete_image(OPERATOR, repository, &digest);
    deleted.await.unwrap();
}

impl Sites {
    /// The far side caches Docker Hub under the name `far_upstream`, if there is one.
    async fn start(far_upstream: Option<&str>) -> Sites {
        let sites = Sites {
            public: Public::start().await,
            near: Site::start().await,
            far: Site::start().await,
            blobs: Vec::new(),
        };
        sites.near.add_upstream("hub", &sites.public.url).await;
        if let Some(upstream) = far_upstream {
            sites.far.add_upstream(upstream, &sites.public.url).await;
        }
        sites
    }

    fn new_image(&mut self) -> Content {
        let image = content::image(&self.blobs.len().to_string());
        self.blobs.extend(image.blobs.clone());
        image
    }

    fn publish(&mut self, repository: &str, tag: &str) -> Content {
        let image = self.new_image();
        self.public.publish(repository, tag, &image);
        image
    }

    /// Signs an image at Docker Hub, and returns the signature's tag.
    fn sign(&mut self, repository: &str, image: &Content) -> Tag {
        let signature = content::signature(image, 0, false);
        let tag = Tag::attached(&image.digest, "sig");
        self.public.publish(repository, tag.as_str(), &signature);
        self.blobs.extend(signature.blobs);
        tag
    }

    /// Pushes a new image to the source.
    async fn push(&mut self, repository: &str, tag: &str) -> Content {
        let image = self.new_image();
        let pushed = self
            .near
            .world
            .push(repository, Tag::parse(tag).ok(), &image);
        pushed.await.unwrap();
        image
    }

    /// Exports the set `plant` with one line, as a delta if there is a `base`.
    async fn export(&self, line: &str, base: Option<&Archive>) -> Archive {
        apply(&self.near, "plant", line).await;
        let selection = Selection {
            imageset: "plant".to_owned(),
            ..Selection::default()
        };
        let base = base.map(|base| base.inventory.id.clone());
        self.near.export(selection, base).await.unwrap()
    }

    async fn import_with(&self, archive: &Archive, flags: Flags) -> ImportReport {
        let report = self
            .far
            .import_with(archive, flags, &self.blobs)
            .await
            .unwrap();
        assert_eq!(report.status, ImportStatus::Imported);
        // The next step must not overtake the leader's first look at an imported set.
        let is_settled = async || self.far.sets().await.iter().all(|set| set.is_finished);
        eventually("the far side's sets are checked", is_settled).await;
        report
    }

    /// Imports with pruning.
    async fn import(&self, archive: &Archive) -> ImportReport {
        let flags = Flags {
            prune: true,
            ..Flags::default()
        };
        self.import_with(archive, flags).await
    }

    async fn carry(&self, line: &str) -> Archive {
        let archive = self.export(line, None).await;
        self.import(&archive).await;
        archive
    }

    /// Fills the far side's cache with an image and its signatures, which no set keeps afterwards.
    async fn cache_first(&self, line: &str) {
        apply(&self.far, "own", line).await;
        remove_set(&self.far, "own").await;
    }
}

#[tokio::test]
async fn the_default_upstream_does_not_answer_for_an_imported_registry() {
    let mut sites = Sites::start(None).await;
    let imported = sites.publish(NGINX, "1.27");
    sites.carry("nginx:1.27").await;
    let other = json!({ "name": "other", "url": sites.public.url, "namespace": "other.example", "default": true });
    sites.far.configure("upstream", other).await;
    for repository in ["docker.io/library/nginx", "docker.io/library/redis"] {
        sites.publish(repository, "7");
        assert_eq!(sites.far.get(repository, None, "7").await, None);
    }
    let pulled = sites.far.get("docker.io/library/nginx", None, "1.27").await;
    assert_eq!(pulled, Some(imported.digest));
    let nested = sites.publish("quay.io/a/b", "v1");
    let pulled = sites.far.get("quay.io/a/b", None, "v1").await;
    assert_eq!(pulled, Some(nested.digest));
}

#[tokio::test]
async fn a_removed_sets_image_in_an_upstreams_repository_is_served_until_it_is_deleted() {
    let mut sites = Sites::start(Some("hub")).await;
    let imported = sites.publish(NGINX, "1.27").digest;
    sites.carry("nginx:1.27").await;
    let current = sites.publish(NGINX, "1.27").digest;
    let warnings = remove_set(&sites.far, "hq.plant").await.concat();
    assert!(
        warnings.contains("stay served until you delete them"),
        "{warnings}"
    );
    assert_eq!(sites.far.get(NGINX, HUB, "1.27").await, Some(imported));
    delete(&sites.far, STORED, imported).await;
    assert_eq!(sites.far.get(NGINX, HUB, "1.27").await, Some(current));
}

#[tokio::test]
async fn pruning_documents_spares_an_imported_set() {
    let mut sites = Sites::start(Some("dockerhub")).await;
    let imported = sites.publish(NGINX, "1.27");
    sites.carry("nginx:1.27").await;
    sites.publish(NGINX, "1.27");
    let file = ApplyRequest {
        prune: true,
        ..request("imageset = [{ name = 'own', images = ['nginx:1.27'] }]")
    };
    let far = &sites.far;
    far.world.governance.apply(OPERATOR, &file).await.unwrap();
    let sets = Vec::from_iter(far.sets().await.into_iter().map(|set| set.name));
    assert_eq!(sets, ["hq.plant", "own"]);
    let pulled = far.get("docker.io/library/nginx", None, "1.27").await;
    assert_eq!(pulled, Some(imported.digest));
}

#[tokio::test]
async fn a_push_does_not_replace_a_sets_public_image() {
    let mut sites = Sites::start(Some("dockerhub")).await;
    let genuine = sites.publish("acme/agent", "2").digest;
    sites.carry("acme/agent:2").await;
    let pushed = sites.push("acme/agent", "2").await.digest;
    sites.carry("acme/agent:2").await;
    assert_eq!(sites.far.get("acme/agent", HUB, "2").await, Some(genuine));
    assert_eq!(sites.near.get("acme/agent", None, "2").await, Some(pushed));
    let line = only_line(&sites.near, "plant").await;
    assert_eq!(
        (&*line.state, &line.digest),
        ("ready", &genuine.to_string())
    );
    assert!(line.detail.contains("acme/agent"), "{line:?}");
}

#[tokio::test]
async fn a_withdrawn_signature_leaves_the_far_side() {
    let mut sites = Sites::start(Some("dockerhub")).await;
    let image = sites.publish("acme/tool", "v1");
    let signature = sites.sign("acme/tool", &image);
    let tags = || {
        let all = sites.far.tags("hub/acme/tool").into_iter();
        Vec::from_iter(all.map(|(tag, _)| tag.to_string()))
    };
    sites.carry("acme/tool:v1").await;
    assert_eq!(tags(), [signature.as_str(), "v1"]);
    sites.public.withdraw("acme/tool", &signature);
    sites.carry("acme/tool:v1").await;
    assert_eq!(tags(), ["v1"]);
}

#[tokio::test]
async fn a_withdrawn_referrer_goes_although_a_sync_rule_had_copied_it() {
    let mut sites = Sites::start(None).await;
    let image = sites.push("app", "v1").await;
    let [copied, own] = [0, 1].map(|key| content::signature(&image, key, true));
    let Sites {
        public, near, far, ..
    } = &sites;
    public.publish("app", "v1", &image);
    public.attach("app", &image.digest, &copied);
    public.list_tags("app", &["v1"]);
    far.start_sync();
    let rule = json!({ "name": "copy", "from": public.url, "repositories": ["app"] });
    far.configure("sync", rule).await;
    far.sync("copy").await;
    far.remotes().remove_sync(OPERATOR, "copy").await.unwrap();
    assert!(far.has_manifest("app", &copied.digest));
    for (site, referrer) in [(near, &copied), (near, &own), (far, &own)] {
        site.world.push("app", None, referrer).await.unwrap();
    }
    let full = near.export(pattern("app"), None).await.unwrap();
    sites.import(&full).await;

    for referrer in [&copied, &own] {
        delete(near, "app", referrer.digest).await;
    }
    let delta = near.export(pattern("app"), Some(full.inventory.id)).await;
    let warnings = sites.import(&delta.unwrap()).await.warnings.concat();
    assert!(
        warnings.contains("somebody else has stored it here"),
        "{warnings}"
    );
    let view = far.world.fixture.images.log.snapshot();
    let left = query::referrer_digests(&view, &name("app"), &image.digest, 9);
    assert_eq!(left.unwrap(), [own.digest]);
}

#[tokio::test]
async fn an_imported_image_outlasts_the_upstream_that_had_cached_it() {
    let mut sites = Sites::start(Some("hub")).await;
    let image = sites.publish(NGINX, "1.27");
    sites.cache_first("nginx:1.27").await;
    let (archive, far) = (sites.carry("nginx:1.27").await, &sites.far);
    far.remotes()
        .remove_upstream(OPERATOR, "hub")
        .await
        .unwrap();
    assert_eq!(far.get(NGINX, HUB, "1.27").await, Some(image.digest));
    let local = registry::content::Local {
        log: far.world.fixture.log(),
        registry: far.world.registry.clone(),
        subject: String::new(),
    };
    for blob in &image.blobs {
        let (original, digest) = (name("docker.io/library/nginx"), digest_of(blob));
        let places = far.places(&original, None, Wanted::Blob(&digest)).await;
        let stream = local.blob(&places[0].repository, &digest).await.unwrap();
        let chunks: Vec<_> = stream.try_collect().await.unwrap();
        assert_eq!(chunks.concat(), blob.as_bytes());
    }

    delete(far, STORED, image.digest).await;
    let flags = Flags {
        overwrite: true,
        ..Flags::default()
    };
    sites.import_with(&archive, flags).await;
    assert_eq!(far.get(NGINX, HUB, "1.27").await, Some(image.digest));
}

#[tokio::test]
async fn an_upstream_is_removed_only_once_although_an_immutable_image_stays() {
    let mut sites = Sites::start(Some("hub")).await;
    sites.publish(NGINX, "1.27");
    sites.cache_first("nginx:1.27").await;
    let rule = json!({ "repositories": "hub/*", "tags": "*" });
    sites.far.configure("immutable", rule).await;
    let remotes = sites.far.remotes();
    remotes.remove_upstream(OPERATOR, "hub").await.unwrap();
    let again = remotes.remove_upstream(OPERATOR, "hub").await;
    std::assert_matches!(again, Err(admin::AdminError::NotFound(_)));
}

#[tokio::test]
async fn a_verdict_agrees_with_a_pull_once_a_cached_signature_is_withdrawn() {
    let mut sites = Sites::start(Some("hub")).await;
    let image = sites.publish(NGINX, "1.27");
    let signature = sites.sign(NGINX, &image);
    sites.cache_first("nginx:1.27").await;
    let (full, far) = (sites.carry("nginx:1.27").await, &sites.far);
    let rule =
        json!({ "repositories": "hub/*", "keys": KEYS[0].public().to_pem(), "required": true });
    far.configure("signature", rule).await;
    let is_verified = async || {
        let verdict = far.world.governance.inspect(OPERATOR, STORED, "1.27");
        let verdict = verdict.await.unwrap();
        let is_signed = !verdict.signatures[0].signature.is_empty();
        assert_eq!(verdict.refusal.is_empty(), is_signed, "{verdict:?}");
        is_signed
    };
    assert!(is_verified().await);

    sites.public.withdraw(NGINX, &signature);
    sites
        .import(&sites.export("nginx:1.27", Some(&full)).await)
        .await;
    let reference = Reference::parse("1.27").unwrap();
    let places = far
        .places(&name(STORED), None, Wanted::Manifest(&reference))
        .await;
    let pull = Pull {
        repository: &places[0].repository,
        digest: image.digest,
        upstream: places[0].upstream.as_ref(),
    };
    let request = ManifestRequest {
        login: None,
        user_agent: "docker/28",
        is_head: false,
        is_sync: false,
        reference: &reference,
    };
    let admitted = far.world.policies.admit_request(&pull, request).await;
    assert_matches!(admitted, Err(PolicyError::Denied(_)));
    assert!(!is_verified().await);
}

#[tokio::test]
async fn an_import_is_not_served_as_another_registrys_image() {
    let mut sites = Sites::start(None).await;
    let image = sites.publish("acme/agent", "2");
    let (far, other) = (&sites.far, Public::start().await);
    let upstream = json!({ "name": "hub", "url": other.url, "namespace": "other.test" });
    far.configure("upstream", upstream).await;
    let archive = sites.export("acme/agent:2", None).await;
    let refused = far
        .import_with(&archive, Flags::default(), &sites.blobs)
        .await;
    assert_matches!(refused.err(), Some(AdminError::Precondition(text)) if text.contains("--map hub=docker.io"));
    let flags = Flags {
        map: Some("hub=docker.io"),
        ..Flags::default()
    };
    sites.import_with(&archive, flags).await;
    assert_eq!(far.get("acme/agent", HUB, "2").await, Some(image.digest));

    let third = AddUpstreamRequest {
        name: DOCKER_HUB.to_owned(),
        upstream: Some(Upstream {
            endpoint: Some(RemoteEndpoint {
                url: other.url,
                ..RemoteEndpoint::default()
            }),
            namespace: "third.test".to_owned(),
            ..Upstream::default()
        }),
        ..AddUpstreamRequest::default()
    };
    let refused = far.remotes().add_upstream(OPERATOR, third).await;
    assert_matches!(refused.err(), Some(AdminError::Precondition(text)) if text.contains("would be served as those of third.test"));
}

#[tokio::test]
async fn a_pattern_does_not_replace_a_cached_tag() {
    let mut sites = Sites::start(Some("hub")).await;
    let cached = sites.publish(NGINX, "1.27");
    sites.cache_first("nginx:1.27").await;
    sites.publish(NGINX, "1.27");
    apply(&sites.near, "plant", "nginx:1.27").await;
    let archive = sites.near.export(pattern("hub/*"), None).await.unwrap();
    let report = sites.far.import(&archive, false, &sites.blobs).await;
    assert_eq!(report.status, ImportStatus::Conflicts);
    let tag = Tag::parse("1.27").unwrap();
    assert_eq!(sites.far.tags(STORED), [(tag, cached.digest)]);
}

#[tokio::test]
async fn a_line_whose_tag_was_set_at_the_far_side_is_not_ready() {
    let mut sites = Sites::start(Some("dockerhub")).await;
    sites.push("shop/web", "v7").await;
    sites.carry("shop/web:v7").await;
    let own = sites.new_image();
    let pushed = sites
        .far
        .world
        .push("shop/web", Tag::parse("v7").ok(), &own);
    pushed.await.unwrap();
    assert_eq!(only_line(&sites.far, "hq.plant").await.state, "shadowed");
}

#[tokio::test]
async fn a_replaced_image_goes_with_the_set_that_had_spared_it() {
    let mut sites = Sites::start(Some("dockerhub")).await;
    let old = sites.push("shop/web", "v7").await.digest;
    sites.carry("shop/web:v7").await;
    apply(&sites.far, "own", &format!("shop/web@{old}")).await;
    sites.push("shop/web", "v7").await;
    sites.carry("shop/web:v7").await;
    let pull = async || sites.far.get("shop/web", None, &old.to_string()).await;
    assert_eq!(pull().await, Some(old));
    remove_set(&sites.far, "own").await;
    await_pruning(async || pull().await.is_none()).await;
}
