//! Docker Hub, a connected site and a far side, with what each step must leave true.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use admin::airgap::{ImportReport, ImportStatus};
use airgap::Selection;
use oci::{DOCKER_HUB, Digest, ImageName, Reference, RepositoryName, Tag};
use proto::admin::SetImageStatus;

use super::public::Public;
use super::site::{Archive, Site};
use super::steps::{Choice, PUBLIC, SETS, Step, TAGS};
use crate::content::{self, Content};
use crate::oracles::Finding;
use crate::world::{OPERATOR, name};

type Judged = Result<(), Finding>;

/// For the job that deletes spared tags.
const SETTLE_ROUNDS: usize = 300;

pub(super) struct Gap {
    public: Public,
    near: Site,
    far: Site,
    has_far_upstream: bool,
    /// Of every image so far.
    blobs: Vec<String>,
    /// The images that Docker Hub has had.
    published: BTreeMap<Digest, Content>,
    /// The lines of the connected site's sets that have come from Docker Hub.
    from_hub: BTreeSet<(String, String)>,
    /// The last imported snapshot of each selection.
    receipts: BTreeMap<Choice, String>,
    /// The tags of `shop/web` in the last imported snapshot of the pattern.
    selected: Vec<Tag>,
}

fn require(holds: bool, oracle: &'static str, detail: impl FnOnce() -> String) -> Judged {
    if holds {
        return Ok(());
    }
    let detail = detail();
    Err(Finding { oracle, detail })
}

/// The repository that a runtime asks its mirror for.
fn at_hub(image: &ImageName) -> RepositoryName {
    match image.repository.as_str() {
        "nginx" => name("library/nginx"),
        _ => image.repository.clone(),
    }
}

fn signature_tag(digest: &str) -> Tag {
    Tag::attached(&Digest::parse(digest).unwrap(), "sig")
}

impl Gap {
    pub(super) async fn start(upstream: &str) -> Gap {
        let mut gap = Gap {
            public: Public::start().await,
            near: Site::start().await,
            far: Site::start().await,
            has_far_upstream: false,
            blobs: Vec::new(),
            published: BTreeMap::new(),
            from_hub: BTreeSet::new(),
            receipts: BTreeMap::new(),
            selected: Vec::new(),
        };
        gap.near.add_upstream(upstream, &gap.public.url).await;
        for tag in TAGS {
            for repository in PUBLIC {
                gap.publish(repository, tag);
                gap.toggle_signature(repository, tag);
            }
            gap.push("shop/web", tag).await;
        }
        gap
    }

    fn new_image(&mut self) -> Content {
        let image = content::image(&self.blobs.len().to_string());
        self.blobs.extend(image.blobs.clone());
        image
    }

    fn publish(&mut self, repository: &str, tag: &str) {
        let image = self.new_image();
        self.public.publish(repository, tag, &image);
        self.published.insert(image.digest, image);
    }

    fn toggle_signature(&mut self, repository: &str, tag: &str) {
        let digest = self.public.resolve(repository, tag).unwrap();
        let tag = Tag::attached(&digest, "sig");
        if self.public.resolve(repository, tag.as_str()).is_some() {
            return self.public.withdraw(repository, &tag);
        }
        let signature = content::signature(&self.published[&digest], 0, false);
        self.public.publish(repository, tag.as_str(), &signature);
        self.blobs.extend(signature.blobs);
    }

    async fn push(&mut self, repository: &str, tag: &str) {
        let image = self.new_image();
        let pushed = self
            .near
            .world
            .push(repository, Tag::parse(tag).ok(), &image);
        pushed.await.unwrap();
    }

    pub(super) async fn take(&mut self, step: &Step) -> Judged {
        match *step {
            Step::Publish(repository, tag) => self.publish(repository, tag),
            Step::ToggleSignature(repository, tag) => self.toggle_signature(repository, tag),
            Step::Push(repository, tag) => self.push(repository, tag).await,
            Step::DeleteTag(tag) => {
                let catalog = &self.near.world.catalog;
                drop(catalog.delete_tag(OPERATOR, "shop/web", tag).await);
            }
            Step::Apply(set, ref lines) => self.apply(set, lines).await?,
            Step::Carry {
                choice,
                is_delta,
                prunes,
                is_lost,
            } => {
                let archive = self.export(choice, is_delta).await;
                if let Some(archive) = archive.filter(|_| !is_lost) {
                    self.import(choice, archive, prunes).await?;
                }
            }
            Step::Deploy(upstream, line) => {
                if !std::mem::replace(&mut self.has_far_upstream, true) {
                    self.far.add_upstream(upstream, &self.public.url).await;
                }
                self.far.apply("deployed", &[line]).await;
            }
        }
        self.check_names().await
    }

    async fn apply(&mut self, set: &str, lines: &[&str]) -> Judged {
        self.near.apply(set, lines).await;
        self.from_hub
            .retain(|(owner, line)| owner != set || lines.contains(&line.as_str()));
        let status = self
            .near
            .sets()
            .await
            .into_iter()
            .find(|one| one.name == set);
        for image in status
            .unwrap()
            .images
            .iter()
            .filter(|one| one.state == "ready")
        {
            let line = (set.to_owned(), image.image.clone());
            let is_from_hub = self
                .published
                .contains_key(&Digest::parse(&image.digest).unwrap());
            require(
                is_from_hub || !self.from_hub.contains(&line),
                "origin",
                || format!("a push has replaced {image:?}"),
            )?;
            if is_from_hub {
                self.from_hub.insert(line);
                let (remote, tag) = (
                    at_hub(&ImageName::parse(&image.image).unwrap()),
                    signature_tag(&image.digest),
                );
                let is_signed = self.public.resolve(remote.as_str(), tag.as_str()).is_some();
                require(
                    self.near.has_tag(&image.repository, &tag) == is_signed,
                    "signature",
                    || format!("signed at Docker Hub: {is_signed}, but not so {image:?}"),
                )?;
            }
        }
        Ok(())
    }

    async fn export(&self, choice: Choice, is_delta: bool) -> Option<Archive> {
        let mut selection = Selection::default();
        match choice {
            Choice::Set(set) => set.clone_into(&mut selection.imageset),
            Choice::Pattern => selection.repositories.push("shop/*".to_owned()),
        }
        let base = self.receipts.get(&choice).filter(|_| is_delta);
        self.near.export(selection, base.cloned()).await
    }

    /// A delta may rely on an image that another selection has pruned, after the source had moved on from it.
    async fn import(&mut self, choice: Choice, mut archive: Archive, prunes: bool) -> Judged {
        let mut report = self.far.import(&archive, prunes, &self.blobs).await;
        if report.status == ImportStatus::ContentMissing && choice != Choice::Pattern {
            archive = self.export(choice, false).await.unwrap();
            report = self.far.import(&archive, prunes, &self.blobs).await;
        }
        require(report.status == ImportStatus::Imported, "import", || {
            format!("{:?}: {:?}", report.status, report.tags)
        })?;
        self.receipts.insert(choice, archive.inventory.id.clone());
        if choice == Choice::Pattern {
            let tags = self.near.tags("shop/web").into_iter();
            self.selected = tags.map(|(tag, _)| tag).collect();
        }
        self.check_moves(&archive, &report)?;
        self.check_set(&archive, prunes).await
    }

    fn check_moves(&self, archive: &Archive, report: &ImportReport) -> Judged {
        for change in report.tags.iter().filter(|change| change.is_applied) {
            let at_source = self.near.tags(change.repository.as_str());
            let current = at_source.iter().find(|(tag, _)| *tag == change.tag);
            let is_back = change.wanted.is_some()
                && current.is_some_and(|(_, digest)| Some(*digest) == change.current);
            require(!is_back || !archive.warnings.is_empty(), "rollback", || {
                format!("no warning of {change:?}")
            })?;
        }
        Ok(())
    }

    /// The far side has the source's image under each name, unless the export has warned.
    async fn check_set(&self, archive: &Archive, prunes: bool) -> Judged {
        for image in archive
            .inventory
            .imageset
            .iter()
            .flat_map(|set| &set.images)
        {
            let line = ImageName::parse(&image.name).unwrap();
            let pulled = if self.published.contains_key(&image.digest) {
                self.far
                    .pull(&at_hub(&line), Some(DOCKER_HUB), &line.reference)
                    .await
            } else {
                self.far.pull(&line.repository, None, &line.reference).await
            };
            let is_same = pulled == Some(image.digest);
            require(is_same || !archive.warnings.is_empty(), "source", || {
                format!("the far side serves {pulled:?} for {image:?}")
            })?;
            let (repository, tag) = (
                image.repository.as_str(),
                Tag::attached(&image.digest, "sig"),
            );
            let is_left =
                self.far.has_tag(repository, &tag) && !self.near.has_tag(repository, &tag);
            require(
                !is_left || !prunes || self.has_far_upstream,
                "signature",
                || format!("the far side keeps the withdrawn signature of {image:?}"),
            )?;
        }
        Ok(())
    }

    async fn check_names(&self) -> Judged {
        for site in [&self.near, &self.far] {
            for set in site.sets().await {
                for image in set.images.iter().filter(|one| one.state == "ready") {
                    self.check_ready(site, image).await?;
                }
            }
        }
        for tag in &self.selected {
            require(self.far.has_tag("shop/web", tag), "pattern", || {
                format!("the pattern selects shop/web:{tag}, which is gone")
            })?;
        }
        // Digests, because a pull by tag would fill the cache.
        for repository in PUBLIC.iter().filter(|_| self.has_far_upstream) {
            let digest = self.public.resolve(repository, TAGS[0]).unwrap();
            let reference = Reference::Digest(digest);
            let pulled = self
                .far
                .pull(&name(repository), Some(DOCKER_HUB), &reference)
                .await;
            require(pulled == Some(digest), "hidden", || {
                format!("the far side does not serve {repository}@{digest} from its upstream")
            })?;
        }
        Ok(())
    }

    async fn check_ready(&self, site: &Site, image: &SetImageStatus) -> Judged {
        let line = ImageName::parse(&image.image).unwrap();
        let is_from_hub = self
            .published
            .contains_key(&Digest::parse(&image.digest).unwrap());
        let stored = site.tags(&image.repository);
        let stored = stored
            .iter()
            .find(|(tag, _)| Some(tag) == line.reference.tag());
        let pulled = if is_from_hub {
            site.pull(&at_hub(&line), Some(DOCKER_HUB), &line.reference)
                .await
        } else {
            site.pull(&line.repository, None, &line.reference).await
        };
        // A cache follows its upstream.
        let newest = self
            .public
            .resolve(at_hub(&line).as_str(), &line.reference.to_string());
        let is_same =
            pulled == stored.map(|(_, digest)| *digest) || (is_from_hub && pulled == newest);
        require(pulled.is_some() && is_same, "ready", || {
            format!("a pull gets {pulled:?} for {image:?}")
        })
    }

    /// Once every selection has been imported with pruning, nothing else of `shop/web` stays.
    pub(super) async fn settle(&mut self) -> Judged {
        for set in SETS {
            self.take(&Step::Apply(set, vec!["nginx:1"])).await?;
        }
        let mut choices = Vec::from_iter(self.receipts.keys().copied());
        choices.reverse();
        for choice in choices {
            let archive = self.export(choice, true).await.unwrap();
            self.import(choice, archive, true).await?;
        }
        let left = || Vec::from_iter(self.far.tags("shop/web").into_iter().map(|(tag, _)| tag));
        for _ in 0..SETTLE_ROUNDS {
            if left() == self.selected {
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        require(left() == self.selected, "leftover", || {
            format!(
                "the far side has {:?}, and the pattern {:?}",
                left(),
                self.selected
            )
        })
    }
}
