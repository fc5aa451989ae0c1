//! Explains what protects an image from deletion, and who can pull and push it. The answers come from the same code
//! that performs real deletions and serves real requests.

mod kept;
mod requests;

use access::{Role, Subject};
use metadata::ids::{LogIndex, NodeId};
use metadata::query::{self, Attachments, DeleteReason};
use metadata::view::MetadataView;
use metadata::{difference, event};
use mirror::cache::{Place, Wanted};
use oci::{Digest, Reference, RepositoryName};
use proto::admin::{ExplainImageRequest, ImageChange, ImageExplanation, ImageHolder, ImageStorage};
use proto::record::Event;
use registry::{Caller, Copies, Freshness};
use tokio::sync::Semaphore;

use crate::accounts::tokens;
use crate::{AdminError, Governance, Principal, Result, blocking, deadline};

const PLATFORMS_MAX: usize = 1024;
const PURGED_MAX: usize = 100;

/// Limits how many explanations run at once, because each may read all tags of a repository.
static TURNS: Semaphore = Semaphore::const_new(2);

/// A parsed request to explain an image.
#[derive(Clone)]
struct Question {
    caller: Principal,
    /// The repository name as the caller gave it.
    requested: RepositoryName,
    /// The repository that stores the image. It differs from `requested` if the caller used the name that an imported
    /// image had at its source.
    name: RepositoryName,
    reference: Reference,
    /// The account whose access is checked. If `None`, the caller's own access is checked.
    subject: Option<Subject>,
}

impl Governance {
    /// Explains why an image is kept, and whether it can be pulled and pushed. Requires the role `pull`. Administrators
    /// may check the access of any account. Owners may check the access of their teams' robots.
    #[crate::boxed]
    pub async fn explain(
        &self,
        principal: &Principal,
        request: &ExplainImageRequest,
    ) -> Result<ImageExplanation> {
        let name = RepositoryName::parse(&request.repository)?;
        let mut question = Question {
            caller: principal.clone(),
            requested: name.clone(),
            name,
            reference: Reference::parse(&request.reference)?,
            subject: None,
        };
        match self.place_of(&question)? {
            Some(place)
                if place.upstream.is_none()
                    && principal.require(&place.repository, Role::Pull).is_ok() =>
            {
                question.name = place.repository;
            }
            _ => principal.require(&question.name, Role::Pull)?,
        }
        // Use the same read consistency as a pull, so that `explain` works without a quorum whenever pulls do.
        self.registry
            .refresh(&Caller::until(deadline()), Freshness::Configured)
            .await?;
        if !request.principal.is_empty() {
            let subject = Subject::parse(&request.principal)?;
            self.admin
                .look(|view| may_ask_as(view, principal, &subject))?;
            question.subject = Some(subject);
        }
        let turn = tokio::time::timeout(crate::TIMEOUT, TURNS.acquire()).await;
        let turn = turn.map_err(|_| {
            AdminError::Unavailable(
                "this node is busy with other `explain` requests; try again later".to_owned(),
            )
        })?;
        let governance = self.clone();
        let asked = question.clone();
        let read = blocking(move || {
            let _turn = turn;
            governance
                .admin
                .look(|view| governance.read_state(view, &asked))
        });
        let (mut reply, stored) = read.await?;
        let mut unreadable = None;
        if let Some((digest, storage)) = stored.zip(reply.storage.as_mut()) {
            let copies = self
                .registry
                .copies_of_image(&question.name, &digest)
                .await?;
            unreadable = copies.unreadable;
            self.admin
                .look(|view| note_copies(view, principal, copies, storage))?;
        }
        reply.principal = requests::principal(&question);
        reply.pull = Some(Box::pin(self.judge_pull(&question, stored, unreadable)).await?);
        let exists = stored.is_some() && question.name == question.requested;
        question.name = question.requested.clone();
        reply.push = Some(Box::pin(self.judge_push(&question, exists)).await?);
        Ok(reply)
    }

    /// Returns the repository or upstream that would serve the pull. Returns `None` if the pull simply reads the
    /// requested repository.
    fn place_of(&self, question: &Question) -> Result<Option<Place>> {
        let wanted = Wanted::Manifest(&question.reference);
        let places = self
            .admin
            .look(|view| Ok(self.cache.places_in(view, &question.requested, wanted)?));
        Ok(places?.pop())
    }

    /// Builds the parts of the explanation that need only metadata. Also returns the image's digest if the image is
    /// stored.
    fn read_state(
        &self,
        view: &dyn MetadataView,
        question: &Question,
    ) -> Result<(ImageExplanation, Option<Digest>)> {
        let Question {
            name, reference, ..
        } = question;
        let stored = difference::resolve(view, name, reference)?;
        let (last_change, last_digest) = last_change(view, question)?.unzip();
        let state = match (stored, &last_change) {
            (Some(_), _) => "stored",
            (None, Some(_)) => "deleted",
            (None, None) => "absent",
        };
        let digest = stored.or(last_digest.flatten());
        let mut reply = ImageExplanation {
            repository: name.to_string(),
            tag: reference.tag().map(ToString::to_string).unwrap_or_default(),
            digest: digest.map(|digest| digest.to_string()).unwrap_or_default(),
            state: state.to_owned(),
            last_change,
            ..ImageExplanation::default()
        };
        if let Some(digest) = digest.filter(|_| question.caller.sees_pullers(name)) {
            reply.pullers =
                crate::history::accounts::pullers(view, name, digest, self.admin.now_ms())?;
        }
        if let Some(change) = reply
            .last_change
            .as_mut()
            .filter(|_| !question.caller.is_known())
        {
            change.by.clear();
        }
        if let Some(digest) = stored {
            self.note_reasons(view, question, digest, &mut reply)?;
            let summary = crate::catalog::summarize(view, name, &digest)?.unwrap_or_default();
            reply.kind = summary.kind;
            reply.size_bytes = summary.size_bytes;
            reply.platforms = summary.platforms;
            let closure = query::closure(view, name, [digest], Attachments::None, PLATFORMS_MAX)?;
            reply.storage = Some(ImageStorage {
                absent_platforms: closure.absent.len() as u64,
                ..ImageStorage::default()
            });
        }
        Ok((reply, stored))
    }
}

/// Returns an error unless the caller may check the access of `subject`. The error does not reveal whether that account
/// exists.
fn may_ask_as(view: &dyn MetadataView, caller: &Principal, subject: &Subject) -> Result<()> {
    let name = subject.to_string();
    let team = tokens::team_of(view, &name)?;
    let manages = caller
        .authority()
        .is_ok_and(|authority| authority.owns(&team));
    if manages || name == caller.name() || *subject == Subject::Anonymous {
        return Ok(());
    }
    Err(AdminError::Forbidden(format!(
        "only an administrator or an owner of the account's team can check the access of {name}. \
         Every account can check its own access, with `clusterctl explain IMAGE`"
    )))
}

/// Returns the most recent change to the tag or manifest, and the last digest that the reference pointed to.
fn last_change(
    view: &dyn MetadataView,
    question: &Question,
) -> Result<Option<(ImageChange, Option<Digest>)>> {
    let name = &question.name;
    let digest = match &question.reference {
        Reference::Digest(digest) => digest,
        Reference::Tag(tag) => {
            let history = query::tag_history(view, name, tag, 2)?;
            let deletion = history
                .first()
                .map(|last| deletion(view, last.index))
                .transpose()?;
            let change = history
                .first()
                .zip(deletion)
                .map(|(last, deletion)| ImageChange {
                    action: last.digest.map_or(deletion, |_| "set").to_owned(),
                    by: last.subject.clone(),
                    unix_ms: last.proposed_at.0,
                });
            return Ok(change.map(|change| (change, history.iter().find_map(|one| one.digest))));
        }
    };
    if let Some(record) = query::manifest(view, name, digest)? {
        let change = event_at(view, record.pushed_at)?.map(|event| ImageChange {
            action: "pushed".to_owned(),
            by: event.principal,
            unix_ms: event.unix_ms,
        });
        return Ok(change.map(|change| (change, Some(*digest))));
    } else if question.caller.require_restore(name).is_err() {
        return Ok(None);
    }
    let deleted =
        query::deleted_manifest(view, name, digest)?.map(|one| (one.deleted_index, one.reason));
    let mut purged = query::explain(view, None, digest, PURGED_MAX)?
        .purged
        .into_iter();
    let purged = purged.find(|one| one.repository == *name);
    let Some((index, reason)) = deleted.or(purged.map(|one| (one.deleted_index, one.reason)))
    else {
        return Ok(None);
    };
    let change = ImageChange {
        action: deletion(view, index)?.to_owned(),
        by: match reason {
            DeleteReason::Asked { by } => by,
            DeleteReason::Unneeded { .. } => "garbage collection".to_owned(),
        },
        unix_ms: event_at(view, index)?.map_or(0, |event| event.unix_ms),
    };
    Ok(Some((change, Some(*digest))))
}

/// Returns the last audit event of the log entry at `index`, or `None` if the audit log no longer contains it.
fn event_at(view: &dyn MetadataView, index: LogIndex) -> Result<Option<Event>> {
    let event = event::get(view, event::cursor_at(view, index)?)?;
    Ok(event.filter(|event| event.revision == index.0))
}

/// Returns `expired` if the audit log shows that retention made the deletion at `index`, and `deleted` otherwise. The
/// event's detail is checked instead of its principal, because a manual retention run is recorded under the user who
/// started it.
fn deletion(view: &dyn MetadataView, index: LogIndex) -> Result<&'static str> {
    let is_retention =
        event_at(view, index)?.is_some_and(|event| event.detail == event::BY_RETENTION);
    Ok(if is_retention { "expired" } else { "deleted" })
}

fn note_copies(
    view: &dyn MetadataView,
    caller: &Principal,
    copies: Copies,
    storage: &mut ImageStorage,
) -> Result<()> {
    storage.blobs = copies.blobs;
    storage.fewest_copies = copies.fewest;
    if caller.require_map().is_err() {
        return Ok(());
    }
    for (node, (blobs, is_reachable)) in copies.holders {
        let region = query::node(view, node)?.map(|record| record.profile.region);
        storage.holders.push(ImageHolder {
            name: if node == NodeId::BUCKET {
                "the bucket".to_owned()
            } else {
                format!("node {node}")
            },
            region: region.unwrap_or_default(),
            blobs,
            is_reachable,
        });
    }
    Ok(())
}
