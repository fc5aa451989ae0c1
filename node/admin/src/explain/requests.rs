//! What a pull or a push of one principal would get, checked in the order of a real request.

use access::{Permissions, Role, Subject};
use metadata::apply::full_quota;
use metadata::keep::{Deleter, Reasons};
use metadata::resource;
use oci::Digest;
use policy::{Pull, Requester};
use proto::admin::RequestVerdict;

use super::Question;
use crate::{AdminError, Decision, Governance, Result};

fn verdict(outcome: &str, reason: impl ToString) -> Result<RequestVerdict> {
    Ok(RequestVerdict {
        outcome: outcome.to_owned(),
        reason: reason.to_string(),
    })
}

/// Whom the verdicts are about. An operator has no account, and so asks for whoever has the role.
pub(super) fn principal(question: &Question) -> String {
    let own = question
        .caller
        .session()
        .map(|session| session.principal().to_owned());
    question
        .subject
        .as_ref()
        .map(ToString::to_string)
        .or(own)
        .unwrap_or_default()
}

impl Governance {
    fn judge_role(&self, question: &Question, needed: Role) -> Result<Decision> {
        let Question { caller, name, .. } = question;
        let who = principal(question);
        let has = |is_allowed| Decision {
            is_allowed,
            reason: format!(
                "{who} {} the role {needed}",
                if is_allowed { "has" } else { "lacks" }
            ),
        };
        self.admin
            .look(|view| match (&question.subject, caller.session()) {
                _ if !resource::is_login_required(view)? => Ok(Decision {
                    is_allowed: true,
                    reason: "authentication is off".to_owned(),
                }),
                (Some(subject), _) => {
                    let mut decision = self.admin.decide(view, (subject, &[]), needed, name)?;
                    if matches!(subject, Subject::User(_)) && subject.created(view)?.is_none() {
                        decision.reason += &format!("; {subject} is no local account, and another login source may add groups");
                    }
                    // The reason names a grant, which may be another team's.
                    let is_shown = caller.authorize().is_ok() || subject.is_disabled(view)?;
                    Ok(if is_shown {
                        decision
                    } else {
                        has(decision.is_allowed)
                    })
                }
                (None, Some(session)) => Ok(match session.require(name, needed) {
                    Ok(()) => has(true),
                    Err(refusal) => Decision {
                        is_allowed: false,
                        reason: refusal.to_string(),
                    },
                }),
                (None, None) => Ok(Decision {
                    is_allowed: true,
                    reason: format!("with the role {needed}"),
                }),
            })
    }

    /// The refusal of the scan and signature rules, with the principal's exemptions. The inner error: they could not be checked.
    async fn judge_rules(
        &self,
        question: &Question,
        pull: &Pull<'_>,
    ) -> Result<mirror::Result<Option<String>>> {
        let permissions = self.admin.look(|view| {
            let has_logins = resource::is_login_required(view)?;
            let subject = question.subject.as_ref().filter(|_| has_logins);
            Ok(subject
                .map(|subject| Permissions::load(view, subject, &[]))
                .transpose()?)
        })?;
        let session = question
            .caller
            .session()
            .filter(|_| question.subject.is_none());
        let is = |subject: &str| {
            permissions.as_ref().is_some_and(|held| held.is(subject))
                || session.is_some_and(|own| own.is(subject))
        };
        let requester = Requester {
            is: &is,
            ..Requester::anybody(&question.reference)
        };
        Ok(self.policies.refusal(pull, requester).await)
    }

    /// `unreadable` is a blob of the image that no node can serve.
    pub(super) async fn judge_pull(
        &self,
        question: &Question,
        stored: Option<Digest>,
        unreadable: Option<Digest>,
    ) -> Result<RequestVerdict> {
        let name = &question.name;
        let access = self.judge_role(question, Role::Pull)?;
        let target = self.place_of(question)?.and_then(|place| place.upstream);
        let digest = match stored {
            _ if !access.is_allowed => return verdict("refused", access.reason),
            Some(digest) => digest,
            None if target.is_some() => {
                return verdict(
                    "unknown",
                    "it is not stored here, so a pull asks the upstream",
                );
            }
            None => return verdict("refused", "it does not exist"),
        };
        let pull = Pull {
            repository: name,
            digest,
            upstream: target.as_ref(),
        };
        let blocks = self
            .admin
            .look(|view| Ok(policy::Rules::load(view, name)?.block_findings()))?;
        let is_pending = blocks
            && self
                .policies
                .awaits_scan(name, digest)
                .await
                .unwrap_or(false);
        let pending = if is_pending {
            "; a scan is pending, and may change this"
        } else {
            ""
        };
        match (self.judge_rules(question, &pull).await?, unreadable) {
            (Ok(Some(refusal)), _) => verdict("refused", format!("{refusal}{pending}")),
            (_, Some(blob)) if target.is_some() => verdict(
                "unknown",
                format!("the blob {blob} must come from the upstream"),
            ),
            (_, Some(blob)) => verdict(
                "refused",
                format!("no reachable node has an intact copy of the blob {blob}"),
            ),
            // The error may name an upstream's address.
            (Err(error), None) if question.caller.authorize().is_ok() => verdict("unknown", error),
            (Err(_), None) => verdict(
                "unknown",
                "the scan and signature rules cannot be checked now",
            ),
            (Ok(None), None) if target.is_some() && question.reference.tag().is_some() => verdict(
                "unknown",
                "the cached image is allowed, but a pull may ask the upstream where the tag points now",
            ),
            (Ok(None), None) => verdict("allowed", format!("{}{pending}", access.reason)),
        }
    }

    pub(super) async fn judge_push(
        &self,
        question: &Question,
        exists: bool,
    ) -> Result<RequestVerdict> {
        let name = &question.name;
        let moved = question.reference.tag().filter(|_| exists);
        let access = self.judge_role(question, moved.map_or(Role::Create, |_| Role::Push))?;
        if !access.is_allowed {
            return verdict("refused", access.reason);
        } else if let Err(refusal) = self.cache.require_pushable(name) {
            return verdict("refused", refusal);
        } else if let Err(refusal) = self.registry.check_pushable(name).await {
            return verdict("refused", AdminError::from(refusal));
        }
        // A refused push shows the use of a quota, but only to those who may push.
        let may_push = question.caller.require(name, Role::Create).is_ok();
        let refusal = self.admin.look(|view| {
            let reasons = Reasons::of(view, name)?;
            let immutable = moved
                .map(|tag| reasons.protecting_tag(tag, Deleter::Person))
                .transpose()?;
            Ok(match (immutable.flatten(), full_quota(view, name)?) {
                (Some(reason), _) => Some(format!("the tag is {reason}")),
                (None, Some(full)) if may_push => Some(format!(
                    "a new layer does not fit: {}",
                    AdminError::from(full)
                )),
                (None, full) => full.map(|_| "a quota is full".to_owned()),
            })
        })?;
        match refusal {
            Some(refusal) => verdict("refused", refusal),
            None => verdict("allowed", access.reason),
        }
    }
}
