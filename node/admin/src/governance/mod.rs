//! Applies resource documents and manages image policies.

pub(crate) mod blocks;
pub(crate) mod explain;
pub mod quotas;
pub(crate) mod retention;
pub(crate) mod retention_pause;
mod scans;
mod unsearched;
pub(crate) mod users_of;

use std::collections::BTreeSet;
use std::sync::Arc;

use access::Role;
use access::kinds::SsoIdentities;
use metadata::command::{ChangeResources, Command};
use metadata::imageset::ImageSets;
use metadata::policy::Quotas;
use metadata::resource::Kind as _;
use metadata::view::MetadataView;
use oci::{Reference, RepositoryName};
use policy::Policies;
use policy::retention::Retentions;
use policy::scan::Scans;
use policy::signature::Signatures;
use prost::Message as _;
use proto::admin::{
    AppliedResource, ApplyReply, ApplyRequest, DescribedResource, ImageVerdict, NameKind,
    NameReading, ReadNameRequest,
};
use proto::resource::SignatureRule;
use registry::Registry;
use tokio::sync::Semaphore;

use crate::accounts::removal;
use crate::change::{Prepared, Proposal};
use crate::comparison::Intent;
use crate::documents::parse;
use crate::sites::imagesets::{self, SetOptions};
use crate::sites::remotes;
use crate::{Admin, Change, Principal, Result, blocking, documents, names, plan};

const BLANK_INPUT: &str =
    "the input names no kind of resource, so there is nothing to apply or prune";

static FORECASTS: Semaphore = Semaphore::const_new(2);

/// Returns a note if the change saves a signature rule that refuses no pulls.
fn optional_signatures(change: &ChangeResources) -> Option<String> {
    let put = change
        .puts
        .iter()
        .find(|put| put.kind == Signatures::NAME)?;
    let rule = SignatureRule::decode(put.body.clone()).ok()?;
    let note = "this rule does not refuse any pulls; to refuse unsigned images, add --require";
    (!rule.is_required).then(|| note.to_owned())
}

/// The service for resource documents, policies, image sets and releases. Clones share the same state.
#[derive(Clone)]
pub struct Governance {
    pub(crate) admin: Admin,
    pub(crate) registry: Arc<Registry>,
    pub(crate) cache: Arc<mirror::cache::Cache>,
    pub(crate) policies: Arc<Policies>,
}

crate::reviewed_by_admin!(Governance);

impl Governance {
    /// Creates the service from this node's components.
    pub fn new(
        admin: Admin,
        registry: Arc<Registry>,
        cache: Arc<mirror::cache::Cache>,
        policies: Arc<Policies>,
    ) -> Governance {
        Governance {
            admin,
            registry,
            cache,
            policies,
        }
    }

    /// Normalizes an image name that a person has typed. `host` is the host name that the caller used to reach the
    /// registry, if it is known.
    pub(crate) fn read_image(
        &self,
        caller: &Principal,
        text: &str,
        kind: NameKind,
        host: &str,
    ) -> Result<NameReading> {
        let request = ReadNameRequest {
            text: text.to_owned(),
            kind: kind.into(),
            host: host.to_owned(),
            ..ReadNameRequest::default()
        };
        let cache = Some(&*self.cache);
        self.admin.look(|view| {
            names::Reader {
                view,
                caller,
                cache,
            }
            .read(&request)
        })
    }

    /// Returns the resources of the given kinds, or of all kinds if `kinds` is empty.
    #[crate::boxed]
    pub async fn get(
        &self,
        principal: &Principal,
        kinds: &[String],
    ) -> Result<Vec<DescribedResource>> {
        self.select(principal, kinds, false).await
    }

    /// Like [`Governance::get`], but `is_mine` narrows the result to resources that `apply` accepts in a file. An
    /// administrator then gets the resources that administrators created, and an owner gets those that owners created.
    #[crate::boxed]
    pub async fn select(
        &self,
        principal: &Principal,
        kinds: &[String],
        is_mine: bool,
    ) -> Result<Vec<DescribedResource>> {
        let own = principal.authority();
        let is_auditing =
            principal.is_auditor() && principal.authorize().is_err() && !(is_mine && own.is_ok());
        let authority = if is_auditing {
            principal.visibility()?
        } else {
            own?
        };
        let read = |view: &dyn MetadataView| documents::get(view, &authority, kinds, is_mine);
        let mut resources = self.admin.read_unchecked(read).await?;
        if is_auditing {
            // Mark the resources as read-only for an auditor. The exception is an auditor who is also a team's owner,
            // and can therefore change that team's resources.
            let owned = match principal.authority() {
                Ok(own) => self
                    .admin
                    .look(|view| documents::get(view, &own, &[], false))?,
                Err(_) => Vec::new(),
            };
            let owned = owned.iter().filter(|one| !one.is_read_only);
            let owned = BTreeSet::from_iter(owned.map(|one| (&one.kind, &one.name)));
            for one in &mut resources {
                one.is_read_only = !owned.contains(&(&one.kind, &one.name));
            }
        }
        Ok(resources)
    }

    /// Changes the resources to match the document. For a new quota, it also waits until the existing usage has been
    /// counted.
    #[crate::boxed]
    pub async fn apply(&self, principal: &Principal, request: &ApplyRequest) -> Result<ApplyReply> {
        self.apply_with(principal, request, SetOptions::default())
            .await
    }

    pub(crate) async fn apply_with(
        &self,
        principal: &Principal,
        request: &ApplyRequest,
        sets: SetOptions,
    ) -> Result<ApplyReply> {
        let (prepared, listed) = self.prepare_document(principal, request, sets).await?;
        let prepared = self
            .note_rules(principal, prepared, request.dry_run)
            .await?;
        if request.dry_run {
            let warnings = self.admin.admit(prepared.planner, true)?;
            return Ok(ApplyReply {
                resources: listed,
                change: None,
                warnings,
            });
        }
        let mut change = Change {
            changed: listed.iter().filter(|one| one.action != "keep").count(),
            ..self.admin.commit(principal, prepared).await?
        };
        if listed.iter().any(|one| one.kind == Quotas::NAME)
            && self.policies.count_quotas().await.is_err()
        {
            change.warnings.push(
                "the usage of a quota is still being counted; the leader will finish counting in \
                 the background"
                    .to_owned(),
            );
        }
        for set in listed.iter().filter(|one| one.kind == ImageSets::NAME) {
            change
                .warnings
                .extend(self.await_kept(&set.name, change.revision).await);
        }
        Ok(ApplyReply {
            resources: listed,
            change: Some(change.into()),
            warnings: Vec::new(),
        })
    }

    async fn prepare_document(
        &self,
        principal: &Principal,
        request: &ApplyRequest,
        sets: SetOptions,
    ) -> Result<(Prepared, Vec<AppliedResource>)> {
        let authority = principal.authority()?;
        let files = request
            .files
            .iter()
            .map(|file| (file.name.as_str(), file.text.as_str()));
        let lists = parse::resources(&Vec::from_iter(
            files.chain([("", request.document.as_str())]),
        ))?;
        // `user disable` and the UI send a JSON document with a single entry. For such a request, disabling an unknown
        // account is an error. In a file, it is only a warning.
        let is_command = parse::is_json(&request.document)
            && lists.len() == 1
            && lists.values().all(|entries| entries.len() == 1);
        let is_blank = lists.is_empty();
        let (mut listed, mut notes) = (Vec::new(), Vec::new());
        let prepared = self.admin.prepare(principal, |view| {
            let mut changes =
                documents::changes(view, (&authority, &self.admin.review), lists, request.prune)?;
            if is_blank {
                changes.hint([BLANK_INPUT.to_owned()]);
            }
            imagesets::complete(view, &self.cache, &authority, sets, &mut changes)?;
            remotes::complete_document(view, &self.cache, &mut changes)?;
            changes
                .notes
                .extend(blocks::complete(view, &mut changes.command)?);
            self.admin
                .complete_settings(view, principal, &mut changes)?;
            self.admin.check_disabling(view, &mut changes, is_command)?;
            let puts = |kind: &str| changes.command.puts.iter().any(|put| put.kind == kind);
            if !authority.is_admin() && puts(Retentions::NAME) {
                self.registry.require_deletes()?;
            }
            if puts(Scans::NAME) && !self.policies.has_scanner() {
                changes.hint(["no scanner is configured; set scan.trivy on every node".to_owned()]);
            }
            if self.admin.review.is_command() {
                changes.notes.extend(optional_signatures(&changes.command));
            }
            (listed, notes) = (changes.listed, changes.notes);
            let is_changed = listed.iter().any(|one| one.action != "keep");
            let last = is_changed.then_some(Command::ChangeResources(changes.command));
            Ok(Proposal {
                last,
                warnings: changes.warnings,
                intent: Intent {
                    is_document: !sets.is_imageset_apply,
                    // CLI commands send an empty list for each option that the user left out, so an empty list from a
                    // command does not count as clearing the field on purpose.
                    cleared: if is_command {
                        BTreeSet::new()
                    } else {
                        changes.cleared
                    },
                    replaces: true,
                },
                ..Proposal::default()
            })
        });
        let mut prepared = prepared.await?;
        self.check_routes(&mut prepared).await?;
        prepared.planner.note(notes);
        Ok((prepared, listed))
    }

    /// Adds to the plan how the changed rules would affect existing images.
    pub(crate) async fn note_rules(
        &self,
        principal: &Principal,
        mut prepared: Prepared,
        is_own_dry_run: bool,
    ) -> Result<Prepared> {
        if !plan::concerns_images(&prepared.resources) {
            return Ok(prepared);
        }
        let is_preview = is_own_dry_run || self.admin.review.is_preview();
        // A change that is only planned does not count towards the caller's rate limit. Limit the number of such
        // requests that run at once instead.
        let slot = if is_preview || self.admin.review.may_hold() {
            principal.authority()?.long_call()?
        } else {
            None
        };
        // Limit concurrent forecasts, because each one loads all tags of a repository into memory.
        let turn = FORECASTS.acquire().await.ok();
        let governance = self.clone();
        let noted = blocking(move || {
            let admin = &governance.admin;
            let pulls = admin.look(|view| {
                plan::note_rules(
                    view,
                    &governance,
                    &prepared.resources,
                    (admin.now_ms(), is_preview),
                    &mut prepared.planner,
                )
            })?;
            Ok((prepared, pulls, (slot, turn)))
        });
        let (mut prepared, pulls, _held) = noted.await?;
        for pulls in pulls {
            pulls.note(&self.policies, &mut prepared.planner).await;
        }
        Ok(prepared)
    }

    /// Removes a rule, a grant, a membership or a trusted key.
    #[crate::boxed]
    pub async fn remove(&self, principal: &Principal, kind: &str, name: &str) -> Result<Change> {
        if kind.eq_ignore_ascii_case(crate::settings::Commanded::NAME) {
            let request = proto::admin::ChangeSettingsRequest {
                unset: vec![name.to_owned()],
                ..Default::default()
            };
            return self.admin.change_settings(principal, &request).await;
        }
        let authority = principal.authority()?;
        let prepared = self.admin.prepare(principal, |view| {
            let delete = documents::removal(view, &authority, kind, name)?;
            Ok(Proposal::from(vec![
                if delete.kind == SsoIdentities::NAME {
                    removal::unbinding(view, delete)?
                } else {
                    Command::DeleteResource(delete)
                },
            ]))
        });
        let prepared = Box::pin(self.note_rules(principal, prepared.await?, false)).await?;
        let mut change = self.admin.commit(principal, prepared).await?;
        if kind.eq_ignore_ascii_case(ImageSets::NAME) {
            change
                .warnings
                .extend(self.await_kept(&name.to_lowercase(), change.revision).await);
        }
        Ok(change)
    }

    /// Returns an image's vulnerability findings and signatures, and whether the image may be pulled.
    #[crate::boxed]
    pub async fn inspect(
        &self,
        principal: &Principal,
        name: &str,
        reference: &str,
    ) -> Result<ImageVerdict> {
        let (name, reference) = (RepositoryName::parse(name)?, Reference::parse(reference)?);
        principal.require(&name, Role::Pull)?;
        Ok(Box::pin(self.policies.inspect_with_queue(&name, &reference)).await?)
    }
}
