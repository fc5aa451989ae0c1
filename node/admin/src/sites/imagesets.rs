//! Applies image sets and reports the status of their images and edge nodes. The images themselves are fetched by the
//! leader.

mod status;

use std::collections::BTreeSet;
use std::time::Duration;

use metadata::difference;
use metadata::ids::LogIndex;
use metadata::imageset::{self, ImageSets, Members, Progress, SetVersions};
use metadata::query::{self, browse};
use metadata::resource::{self, Invalid, Kind as _};
use metadata::view::MetadataView;
use mirror::cache::{Cache, Location, Upstreams};
use oci::{DOCKER_HUB, ImageName, Platforms, Reference, glob_matches, host_prefix};
use policy::scan::Scans;
use policy::signature::Signatures;
use prost::Message as _;
use proto::admin::{ApplyImageSetRequest, ApplyReply, ApplyRequest, Mirrors};
use proto::resource::ImageSet;
use serde_json::json;

pub use self::status::image_set_summaries;
pub(crate) use self::status::note_findings;
use crate::documents::{self, Changes, parse};
use crate::plan::some_images;
use crate::teams::Authority;
use crate::{AdminError, Governance, Principal, Result, Review};

const KEEP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The options that `imageset apply` has in addition to those of a plain `apply`.
#[derive(Clone, Copy, Default)]
pub(crate) struct SetOptions {
    /// True for `imageset apply`, which saves the image set even if it is unchanged, so that its tags are resolved again.
    pub(crate) is_imageset_apply: bool,
    add_upstreams: bool,
}

/// The images of an image set that the cluster currently cannot provide, grouped by cause.
#[derive(Default)]
struct Gaps {
    hosts: BTreeSet<String>,
    absent: Vec<String>,
    /// Indexes that lack one of the set's platforms.
    unmatched: Vec<String>,
    outside: Vec<String>,
    /// The images in `outside` that name one of the team's repositories, but with a registry host that this cluster
    /// does not recognize as its own.
    misnamed: Vec<String>,
}

fn gaps(view: &dyn MetadataView, cache: &Cache, name: &str, set: &ImageSet) -> Result<Gaps> {
    let mut gaps = Gaps::default();
    let platforms = Platforms::parse(&set.platforms).unwrap_or_default();
    for text in &set.images {
        let image = ImageName::parse(text).map_err(|error| Invalid(error.to_string()))?;
        let member = resource::get::<Members>(view, &imageset::member_name(name, text))?;
        let (location, _) =
            cache.locate_line(view, &image, member.map(|stored| stored.body).as_ref())?;
        if !set.team.is_empty()
            && !location
                .repository()
                .is_some_and(|name| glob_matches(&set.team, name.as_str()))
        {
            let is_teams = glob_matches(&set.team, image.repository.as_str());
            if is_teams && image.host.is_none() {
                gaps.absent.push(text.clone());
                continue;
            } else if is_teams && query::repository_exists(view, &image.repository)? {
                gaps.misnamed.push(text.clone());
            }
            gaps.outside.push(text.clone());
            continue;
        }
        if let Some(name) = location.repository().filter(|_| !platforms.is_all())
            && let Some(digest) = difference::resolve(view, name, &image.reference)?
            && imageset::unoffered_platform(view, name, digest, &platforms)?.is_some()
        {
            gaps.unmatched.push(text.clone());
        }
        match (location, &image.reference) {
            (Location::Unknown(host), _) => gaps.hosts.extend([host]),
            (Location::Local(name), Reference::Tag(tag))
                if query::tag(view, &name, tag)?.is_none() =>
            {
                gaps.absent.push(text.clone())
            }
            (Location::Local(name), Reference::Digest(digest))
                if query::manifest(view, &name, digest)?.is_none() =>
            {
                gaps.absent.push(text.clone())
            }
            _ => {}
        }
    }
    Ok(gaps)
}

/// Adds an upstream for each host to `changes`. Each upstream uses HTTPS and is named after its host.
fn add_upstreams(
    view: &dyn MetadataView,
    cache: &Cache,
    hosts: &BTreeSet<String>,
    changes: &mut Changes,
) -> Result<()> {
    let mut entries = Vec::new();
    for host in hosts {
        let name = host_prefix(host);
        if resource::get::<Upstreams>(view, &name)?.is_some()
            || cache.configured().is_some_and(|(taken, _)| taken == name)
            || !browse::repositories(view, &[&format!("{name}/")], None, 1, false, |_| true)?
                .0
                .is_empty()
        {
            return Err(AdminError::Precondition(format!(
                "cannot create an upstream automatically because the name {name} is in use; add \
                 an upstream for {host} under another name with `clusterctl upstream add`"
            )));
        }
        entries.push(json!({ "name": name, "url": format!("https://{host}") }));
    }
    let lists = parse::resources(&[("", &json!({ Upstreams::NAME: entries }).to_string())])?;
    let added = documents::changes(view, (&Authority::Admin, &Review::default()), lists, false)?;
    changes.command.puts.extend(added.command.puts);
    changes.listed.extend(added.listed);
    Ok(())
}

/// Adds a write to `changes` for each image set in the request, even an unchanged one, and marks the set as written by
/// `imageset apply`.
fn renew(view: &dyn MetadataView, changes: &mut Changes) -> Result<()> {
    for listed in changes
        .listed
        .iter_mut()
        .filter(|one| one.kind == ImageSets::NAME && one.action == "keep")
    {
        if let Some(stored) = resource::get::<ImageSets>(view, &listed.name)? {
            changes
                .command
                .puts
                .push(resource::put_command::<ImageSets>(
                    &listed.name,
                    stored.body,
                    Some(stored.revision),
                )?);
            "update".clone_into(&mut listed.action);
        }
    }
    let puts = changes.command.puts.iter_mut();
    for put in puts.filter(|put| put.kind == ImageSets::NAME) {
        let set = ImageSet {
            is_from_command: true,
            ..ImageSet::decode(put.body.clone())
                .map_err(|error| AdminError::Internal(error.to_string()))?
        };
        *put = resource::put_command::<ImageSets>(&put.name, set, put.expected)?;
    }
    Ok(())
}

/// Checks a document's image sets against the current state, and adds warnings about images that the cluster cannot
/// provide.
pub(crate) fn complete(
    view: &dyn MetadataView,
    cache: &Cache,
    authority: &Authority,
    options: SetOptions,
    changes: &mut Changes,
) -> Result<()> {
    if options.is_imageset_apply {
        renew(view, changes)?;
    }
    let puts = Vec::from_iter(
        changes
            .command
            .puts
            .iter()
            .filter(|put| put.kind == ImageSets::NAME)
            .cloned(),
    );
    for put in puts {
        let (name, set) = (put.name, ImageSet::decode(put.body).unwrap_or_default());
        if let Some(stored) =
            resource::get::<ImageSets>(view, &name)?.filter(|stored| !stored.body.signer.is_empty())
        {
            return Err(AdminError::Precondition(format!(
                "the image set {name} is imported from {}; choose another name",
                stored.body.signer
            )));
        }
        let mut gaps = gaps(view, cache, &name, &set)?;
        let hosts = &mut gaps.hosts;
        if options.add_upstreams && authority.is_admin() && !hosts.is_empty() {
            add_upstreams(view, cache, hosts, changes)?;
        }
        for put in changes
            .command
            .puts
            .iter()
            .filter(|put| put.kind == Upstreams::NAME)
        {
            hosts.remove(
                &proto::resource::Upstream::decode(put.body.clone())
                    .unwrap_or_default()
                    .namespace,
            );
        }
        changes.hint(hosts.iter().map(|host| {
            let hint = if host == DOCKER_HUB { "; an image name without a host refers to Docker Hub, unless this cluster has a repository of that name" } else { "" };
            format!("the image set {name} names {host}, which has no upstream; add one, or use --add-upstreams{hint}")
        }));

        note_images(&name, &set, &gaps, changes);
    }
    Ok(())
}

/// Adds warnings about the images that the set cannot provide. Images outside the team's repositories normally get only
/// a note, because a team's pods often run third-party images.
fn note_images(name: &str, set: &ImageSet, gaps: &Gaps, changes: &mut Changes) {
    let Gaps {
        outside, misnamed, ..
    } = gaps;
    let team = &set.team;
    if let Some(some) = some_images(&gaps.absent) {
        changes.hint([format!("the cluster lacks {some}, of the image set {name}")]);
    }
    if let Some(some) = some_images(&gaps.unmatched) {
        changes.hint([format!(
            "the image set {name} selects a platform that is missing from {some}"
        )]);
    }
    if let Some(some) = some_images(misnamed) {
        changes.hint([format!(
            "the image set {name} does not keep {some}, because this registry does not know that host as its own; leave out the host"
        )]);
    }
    if let Some(some) = some_images(outside) {
        let text = format!("the image set {name} covers only {team}, and leaves out {some}");
        if outside.len() == set.images.len() && misnamed.is_empty() {
            changes.hint([format!("{text}, so it keeps nothing")]);
        } else {
            changes.notes.push(text);
        }
    }
}

impl Governance {
    /// Saves an image set, which makes the leader resolve its tags again.
    #[crate::boxed]
    pub async fn apply_image_set(
        &self,
        principal: &Principal,
        request: &ApplyImageSetRequest,
    ) -> Result<ApplyReply> {
        if request.add_upstreams {
            principal.authorize()?;
        }
        let entry = json!({ "name": request.name, "images": request.images, "optional_images": request.optional_images, "platforms": request.platforms, "regions": request.regions });
        let document = ApplyRequest {
            document: json!({ ImageSets::NAME: [entry] }).to_string(),
            ..ApplyRequest::default()
        };
        self.apply_with(
            principal,
            &document,
            SetOptions {
                is_imageset_apply: true,
                add_upstreams: request.add_upstreams,
            },
        )
        .await
    }

    /// Waits until the leader has processed the change at `revision`, and has updated the list of images that the set
    /// protects from deletion. Returns a warning on timeout or shutdown.
    pub(crate) async fn await_kept(&self, name: &str, revision: LogIndex) -> Option<String> {
        let deadline = runtime::now() + KEEP_TIMEOUT;
        let is_kept = |view: &dyn MetadataView| {
            let set = resource::get::<SetVersions>(view, name)?.map(|set| set.revision.0);
            Ok(view.applied() >= revision
                && set
                    == resource::get::<Progress>(view, name)?
                        .map(|progress| progress.body.kept_revision))
        };
        while !self.admin.look(is_kept).unwrap_or(false) {
            if runtime::now() > deadline || self.admin.work.is_closing() {
                return Some(format!(
                    "the leader has not acted on the image set {name} yet; see `clusterctl imageset status`"
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// Returns the registries that clients can pull from through this cluster.
    #[crate::boxed]
    pub async fn mirrors(&self, principal: &Principal) -> Result<Mirrors> {
        self.admin
            .read(principal, |view| {
                let has_rules = !resource::list::<Scans>(view, "", None, 1)?.is_empty()
                    || !resource::list::<Signatures>(view, "", None, 1)?.is_empty();
                Ok(Mirrors {
                    has_pull_rules: has_rules,
                    ..self.cache.mirrors(view)?
                })
            })
            .await
    }
}
