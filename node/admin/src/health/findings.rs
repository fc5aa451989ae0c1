//! Collects one node's health problems and warnings. Only local state is read, so this works without a quorum.

use std::collections::{BTreeMap, BTreeSet};

use bytesize::ByteSize;
use input::counted;
use metadata::ids::NodeId;
use metadata::query::{self, Unfilled};
use metadata::view::MetadataView;
use proto::admin::{Findings, JobStatus, SkippedImages, StopCheck};
use registry::Registry;
use registry::fill::RESTORE_JOB;
use registry::heal::{LossKind, LossPage};

use crate::sites::skipped;
use crate::{Admin, Result, backups, blocking};

const IMAGES_SHOWN: usize = 20;

impl Admin {
    /// Returns the status of this node's background jobs and the problems that it sees, such as broken or skipped
    /// images, unsatisfiable placement rules, network failures and unreadable secrets.
    #[crate::boxed]
    pub async fn findings(&self, registry: &Registry) -> Result<Findings> {
        let (admin, loss) = (self.clone(), registry.lost_blobs(None, true).await?);
        let mut findings = Findings::default();
        findings.warnings.extend(registry.route_warnings()?);
        super::survival::note_links(&mut findings, self.log.node_id(), registry).await;
        findings
            .cluster_warnings
            .extend(self.drain_warning(registry).await?);
        findings.stop_check = Some(StopCheck {
            warnings: self.stop_warnings(registry).await?,
            ..stop_check_of_loss(&loss)
        });
        blocking(move || {
            note_jobs(&mut findings, admin.log.node_id(), admin.work.jobs().list());
            admin.look(|view| note_restore(view, &mut findings))?;
            note_loss(&mut findings, &loss);
            findings.warnings.extend(admin.repair_hint(&loss)?);
            findings
                .cluster_problems
                .extend(admin.unsatisfiable_rules()?);
            if let Some(reason) = admin.look(|view| Ok(query::gc(view)?))?.paused {
                findings
                    .cluster_warnings
                    .push(format!("garbage collection is paused: {reason}"));
            }
            admin.look(|view| note_pauses(view, &mut findings))?;
            if let Some(settings) = &admin.settings {
                admin.look(|view| settings.note_findings(view, &mut findings))?;
            }
            findings.cluster_warnings.extend(
                admin.look(|view| Ok(policy::scan::stale_database(view, admin.now_ms())?))?,
            );
            findings
                .cluster_warnings
                .extend(admin.look(|view| super::bucket::warnings(view, admin.now_ms()))?);
            findings
                .cluster_warnings
                .extend(admin.look(|view| Ok(super::tokens::warnings(view, admin.now_ms())?))?);
            admin.look(|view| crate::sites::imagesets::note_findings(view, &mut findings))?;

            findings.cluster_warnings.extend(admin.hold_warning()?);
            findings
                .cluster_problems
                .extend(admin.look(crate::cluster::upgrade::floor_problem)?);
            backups::note_overdue(&mut findings, &admin.look(backups::status)?, admin.now_ms());
            findings
                .cluster_warnings
                .extend(admin.look(|view| Ok(mirror::sync::conflict_warnings(view)?))?);
            findings
                .cluster_problems
                .extend(admin.look(|view| Ok(mirror::sync::residency_problems(view)?))?);
            for source in admin.look(skipped::list)? {
                note_skipped(&mut findings, &source);
            }
            findings
                .problems
                .extend(admin.unreadable_secrets()?.iter().map(|name| {
                    format!(
                        "cannot decrypt the stored secret {name}, because it is encrypted with \
                         another cluster secret. Enter the credentials again for the affected \
                         upstream, sync rule, webhook or backup schedule"
                    )
                }));
            Ok(findings)
        })
        .await
    }

    /// Returns advice on repairing broken images. If clients use no bearer tokens, a node cannot distinguish the
    /// HEAD request of a push from that of a pull, so it cannot hide a broken image from the push.
    fn repair_hint(&self, loss: &LossPage) -> Result<Option<String>> {
        let uses_tokens =
            self.access.mode()? == access::Mode::Enforced && !self.access.options().asks_for_basic;
        let hint = if uses_tokens {
            "to repair a broken image, push the same image again; an immutable tag allows that"
        } else {
            "to repair a broken image, first delete it with `clusterctl manifest delete`, and then push it again; \
             otherwise crane and oras find its manifest and upload nothing"
        };
        Ok(has_broken_image(loss).then(|| hint.to_owned()))
    }

    fn hold_warning(&self) -> Result<Option<String>> {
        let upgrade = self.look(crate::cluster::upgrade::status)?;
        Ok(upgrade.is_held.then(|| {
            format!(
                "the upgrade is held at feature level {}, so newer features stay off; run \
                 `clusterctl upgrade finalize` to complete the upgrade",
                upgrade.feature_level
            )
        }))
    }
}

/// Adds a warning for maintenance mode, and for the automatic work that a restore has paused.
fn note_pauses(view: &dyn MetadataView, findings: &mut Findings) -> Result<()> {
    let maintenance = metadata::maintenance::notice(view)?;
    findings.cluster_warnings.extend(
        maintenance.map(|notice| format!("{notice} (`clusterctl maintenance off` ends this)")),
    );
    let retention = crate::governance::retention_pause::is_paused(view)?.then(|| {
        "retention is paused because the cluster was restored. Run `clusterctl retention run --dry-run` to see what \
         would be deleted, and then `clusterctl retention resume`"
            .to_owned()
    });
    findings.cluster_warnings.extend(retention);
    findings
        .cluster_warnings
        .extend(crate::backups::resume::paused_webhooks(view)?);
    Ok(())
}

fn note_jobs(findings: &mut Findings, node: NodeId, jobs: Vec<runtime::JobStatus>) {
    for job in jobs {
        findings.warnings.extend(job.hung_for.map(|wait| {
            format!("job {} has made no progress for {} minutes; check the node's log and disks, and then restart the node", job.name, wait.as_secs() / 60)
        }));
        findings.jobs.push(job_status(node, job));
    }
}

fn job_status(node: NodeId, job: runtime::JobStatus) -> JobStatus {
    let state = match (job.failures, job.last_success_ms) {
        _ if job.is_failing => "failing",
        _ if job.hung_for.is_some() => "stalled",
        (0, None) => "waiting",
        (0, Some(_)) => "ok",
        _ => "retrying",
    };
    let (last_error_unix_ms, last_error) = job.last_error.unzip();
    let backlogs = job.backlogs.iter().filter(|one| one.left_bytes > 0);
    JobStatus {
        name: job.name,
        node_id: node.0,
        state: state.to_owned(),
        interval_ms: u64::try_from(job.interval.as_millis()).unwrap_or(u64::MAX),
        is_leader_only: job.is_leader_only,
        last_success_unix_ms: job.last_success_ms,
        last_error_unix_ms,
        last_error: last_error.unwrap_or_default(),
        failures: job.failures,
        is_failing: job.is_failing,
        backlogs: backlogs.map(super::describe_backlog).collect(),
    }
}

fn note_restore(view: &dyn MetadataView, findings: &mut Findings) -> Result<()> {
    let unfilled = query::unfilled(view, Unfilled::MARKS_COUNTED_MAX)?;
    let Some(unfilled) = unfilled.filter(|left| left.blobs > 0) else {
        return Ok(());
    };
    let progress = super::backlog::summary_of(&findings.jobs, RESTORE_JOB).map_or_else(
        || ByteSize(unfilled.bytes).display().iec().to_string(),
        str::to_owned,
    );
    findings.cluster_problems.push(format!(
        "the restore of backup {} still lacks {} ({progress}). Join all nodes and run \
         `clusterctl backup fill --from STORE`, unless that command is already running",
        unfilled.backup_id,
        counted(unfilled.blobs, "blob")
    ));
    Ok(())
}

fn has_broken_image(loss: &LossPage) -> bool {
    loss.blobs.iter().any(|blob| {
        matches!(blob.kind, LossKind::Lost | LossKind::Damaged) && !blob.images.is_empty()
    })
}

/// Refuses every stop while an image needs a blob that is lost. The node adds its checks of votes and copies.
fn stop_check_of_loss(loss: &LossPage) -> StopCheck {
    let is_lost = has_broken_image(loss);
    let reason = "images need blobs that are lost; see deploy/docs/recovery.md, Lost blobs";
    StopCheck {
        may_stop: !is_lost,
        is_permanent: is_lost,
        reasons: Vec::from_iter(is_lost.then(|| reason.to_owned())),
        warnings: Vec::new(),
    }
}

fn note_loss(findings: &mut Findings, loss: &LossPage) {
    // Skip blobs that a restore has not filled in yet. A pending restore is reported as a single problem, however many
    // images are waiting for it.
    let lost = || {
        loss.blobs
            .iter()
            .filter(|blob| blob.kind != LossKind::Unfilled)
    };
    // Corrupt copies are reported as a problem of this node, because only the node that stores a copy knows that it is
    // corrupt.
    for (lines, is_local) in [
        (&mut findings.problems, true),
        (&mut findings.cluster_problems, false),
    ] {
        let mut images = BTreeMap::<_, BTreeSet<_>>::new();
        for blob in lost().filter(|blob| (blob.kind == LossKind::Damaged) == is_local) {
            for image in &blob.images {
                images.entry(image).or_default().insert(blob.kind.name());
            }
        }
        let has_more =
            images.len() > IMAGES_SHOWN || (loss.next.is_some() && lost().next().is_some());
        let named = images.into_iter().take(IMAGES_SHOWN);
        lines.extend(named.map(|(image, kinds)| {
            format!(
                "image {image} needs {} blobs",
                Vec::from_iter(kinds).join(" and ")
            )
        }));
        lines.extend(has_more.then(|| {
            "more images may be broken; list them with `clusterctl repair status`".to_owned()
        }));
    }
}

fn note_skipped(findings: &mut Findings, skipped: &SkippedImages) {
    let SkippedImages { source, count, .. } = skipped;
    if *count > 0 {
        let first = skipped
            .images
            .first()
            .map(|image| format!(", such as {}", image.name))
            .unwrap_or_default();
        findings.cluster_problems.push(format!(
            "{source} skipped {}{first}; see `clusterctl skipped list`",
            counted(count, "image")
        ));
    }
    let warnings = &mut findings.cluster_warnings;
    let remedy = match source.strip_prefix(metadata::event::SYNC_SUBJECT_PREFIX) {
        Some(rule) => format!("`clusterctl sync run {rule}` checks this again"),
        None => format!(
            "`clusterctl skipped dismiss {}` ends this warning",
            input::shell_word(source)
        ),
    };
    warnings.extend(
        skipped
            .warnings
            .first()
            .map(|first| format!("{source}: {first} ({remedy})")),
    );
    if skipped.is_paused {
        warnings.push(format!(
            "{source} is paused because the source or the destination cluster was restored, \
             recovered, copied or replaced; resume the rule with `clusterctl sync run NAME`"
        ));
    }
}
