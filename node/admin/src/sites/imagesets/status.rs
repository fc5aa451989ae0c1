//! Reports the status of each image set's images, and of the edge nodes that cache them.

use metadata::ids::NodeId;
use metadata::imageset::{self, ImageSets, Members, Progress, Reports, Standing};
use metadata::profile::BlobDuty;
use metadata::query;
use metadata::resource::{self, Stored};
use metadata::view::MetadataView;
use mirror::block::Blocked;
use mirror::cache::{Cache, Reach};
use oci::Platforms;
use proto::admin::{Findings, ImageSetStatus, ListImageSetsRequest, SetEdgeStatus, SetImageStatus};
use proto::resource::set_report::State;
use proto::resource::{ImageSet, SetProgress, SetReport};
use registry::Registry;

use crate::plan::counted;
use crate::{Governance, Principal, Result, blocking};

fn image(
    view: &dyn MetadataView,
    (cache, blocks): (&Cache, &Blocked),
    set: &Stored<ImageSet>,
    image: &str,
    platforms: &Platforms,
) -> Result<SetImageStatus> {
    let member = resource::get::<Members>(view, &imageset::member_name(&set.name, image))?
        .map(|stored| stored.body)
        .unwrap_or_default();
    let (state, detail) = match blocks.standing(view, &member, platforms)? {
        Standing::Ready => match (
            cache.reach(view, image, &member)?,
            imageset::moved_to(view, &member)?,
        ) {
            (Reach::Shadowed(reason), _) => ("shadowed", reason),
            (Reach::Clash(clash), None) => ("ready", clash),
            (Reach::Clash(clash), Some(digest)) => (
                "ready",
                format!("the image is ready, but its tag now points to {digest}; {clash}"),
            ),
            (Reach::Clear, Some(digest)) => (
                "ready",
                format!("the image is ready, but its tag now points to {digest}"),
            ),
            (Reach::Clear, None) => ("ready", String::new()),
        },
        Standing::Fetching => ("fetching", String::new()),
        Standing::Stale(reason) => ("stale", reason),
        Standing::Missing(reason) if imageset::is_skipped(&member) => ("skipped", reason),
        Standing::Missing(reason) => ("missing", reason),
        Standing::Outside => (
            "outside",
            format!(
                "the image set covers only repositories that match {}",
                set.body.team
            ),
        ),
    };
    Ok(SetImageStatus {
        image: image.to_owned(),
        state: state.to_owned(),
        repository: member.repository,
        digest: member.digest,
        detail,
    })
}

/// Returns the edge nodes in `regions` with their reports on the image set. A report about an older version of the set
/// is replaced by an empty report.
fn reports(
    view: &dyn MetadataView,
    name: &str,
    regions: &[String],
    progress: &SetProgress,
) -> Result<Vec<(NodeId, String, SetReport)>> {
    let mut reports = Vec::new();
    for node in query::nodes(view)? {
        if node.profile.blobs != BlobDuty::Cache || !regions.contains(&node.profile.region) {
            continue;
        }
        let key = imageset::member_name(name, &node.node.to_string());
        let report = resource::get::<Reports>(view, &key)?
            .map(|stored| stored.body)
            .filter(|report| report.fingerprint == progress.fingerprint);
        reports.push((node.node, node.profile.region, report.unwrap_or_default()));
    }
    Ok(reports)
}

fn edges(
    view: &dyn MetadataView,
    registry: &Registry,
    set: &Stored<ImageSet>,
    progress: &SetProgress,
) -> Result<Vec<SetEdgeStatus>> {
    let (mut edges, silent) = (Vec::new(), metadata::edges::silent(view)?);
    for (node, region, report) in reports(view, &set.name, &set.body.regions, progress)? {
        let is_unreachable = silent.contains(&node) || !registry.has_contact(node);
        let (state, detail) = match report.state() {
            State::Ready if is_unreachable => (
                "unreachable",
                "the edge had the complete image set when it last reported".to_owned(),
            ),
            _ if is_unreachable => ("unreachable", report.detail),
            State::Ready => ("ready", report.detail),
            State::Fetching => ("fetching", report.detail),
            State::TooLarge => ("too large", report.detail),
            State::Incomplete => ("incomplete", report.detail),
        };
        edges.push(SetEdgeStatus {
            node_id: node.0,
            region,
            state: state.to_owned(),
            detail,
        });
    }
    Ok(edges)
}

fn summary(
    view: &dyn MetadataView,
    registry: &Registry,
    set: &Stored<ImageSet>,
) -> Result<ImageSetStatus> {
    let progress = resource::get::<Progress>(view, &set.name)?
        .map(|stored| stored.body)
        .unwrap_or_default();
    Ok(ImageSetStatus {
        edges: edges(view, registry, set, &progress)?,
        image_count: set.body.images.len() as u64,
        is_finished: progress.finished_revision == set.revision.0,
        failed: progress.failed,
        images: Vec::new(),
        name: set.name.clone(),
        platforms: set.body.platforms.clone(),
        regions: set.body.regions.clone(),
        team: set.body.team.clone(),
        signer: set.body.signer.clone(),
    })
}

fn status(
    view: &dyn MetadataView,
    governance: &Governance,
    set: &Stored<ImageSet>,
    with_images: bool,
) -> Result<ImageSetStatus> {
    let mut status = summary(view, &governance.registry, set)?;
    if with_images {
        let platforms = Platforms::parse(&set.body.platforms).unwrap_or_default();
        let blocks = Blocked::load(view)?;
        let images = set
            .body
            .images
            .iter()
            .map(|name| image(view, (&governance.cache, &blocks), set, name, &platforms));
        status.images = images.collect::<Result<_>>()?;
        let has_failed =
            |image: &&SetImageStatus| matches!(&*image.state, "missing" | "stale" | "shadowed");
        status.failed = status.images.iter().filter(has_failed).count() as u64;
    }
    Ok(status)
}

/// Adds health findings for the image sets of administrators. Sets created by owners are their team's responsibility
/// and do not affect cluster health.
pub(crate) fn note_findings(view: &dyn MetadataView, findings: &mut Findings) -> Result<()> {
    for Stored {
        name,
        body: progress,
        ..
    } in resource::list::<Progress>(view, "", None, usize::MAX)?
    {
        let set = (!progress.by_owner)
            .then(|| resource::get::<ImageSets>(view, &name))
            .transpose()?;
        let Some(regions) = set.flatten().map(|set| set.body.regions) else {
            continue;
        };
        if progress.failed > 0 {
            findings.cluster_warnings.push(format!(
                "the image set {name} has {} that could not be found, resolved or served, such as \
                 {}; see `clusterctl imageset status {name}`",
                counted(progress.failed, "image"),
                progress.first_failed
            ));
        }
        let edges = reports(view, &name, &regions, &progress)?;
        let empty = regions
            .iter()
            .filter(|region| !edges.iter().any(|(_, own, _)| own == *region));
        findings.cluster_warnings.extend(empty.map(|region| {
            format!("the image set {name} names the region {region}, which has no edge")
        }));
        for (node, _, report) in edges {
            let size = bytesize::ByteSize(report.size_bytes).display().iec();
            match report.state() {
                State::TooLarge => findings.cluster_problems.push(format!(
                    "the image set {name} ({size}) does not fit node {node}: {}",
                    report.detail
                )),
                State::Incomplete => findings.cluster_warnings.push(format!(
                    "node {node} cannot hold the image set {name}: {}",
                    report.detail
                )),
                State::Ready | State::Fetching => {}
            }
        }
    }
    Ok(())
}

/// Returns the status of each administrator-created image set, without per-image details. Used for metrics.
pub fn image_set_summaries(
    view: &dyn MetadataView,
    registry: &Registry,
) -> Result<Vec<ImageSetStatus>> {
    let names = resource::select::<Progress, _>(view, None, usize::MAX, |one| {
        (!one.body.by_owner).then_some(one.name)
    })?;
    let mut sets = Vec::new();
    for name in names {
        if let Some(set) = resource::get::<ImageSets>(view, &name)? {
            sets.push(summary(view, registry, &set)?);
        }
    }
    Ok(sets)
}

impl Governance {
    /// Returns the status of the named image set. If no name is given, returns all sets that the principal manages.
    #[crate::boxed]
    pub async fn image_sets(
        &self,
        principal: &Principal,
        request: ListImageSetsRequest,
    ) -> Result<Vec<ImageSetStatus>> {
        let (authority, governance) = (principal.authority()?, self.clone());
        self.admin.read_unchecked(|_| Ok(())).await?;
        let turn = if request.with_images {
            authority.long_call()?
        } else {
            None
        };
        blocking(move || {
            let _turn = turn;
            governance.admin.look(|view| {
                let sets = match &*request.name.to_lowercase() {
                    "" => authority.list::<ImageSets>(view, None, usize::MAX)?,
                    name => vec![authority.managed::<ImageSets>(
                        view,
                        name,
                        format!("the image set {name}"),
                    )?],
                };
                sets.into_iter()
                    .map(|set| status(view, &governance, &set, request.with_images))
                    .collect()
            })
        })
        .await
    }
}
