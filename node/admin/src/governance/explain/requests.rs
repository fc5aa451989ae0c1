//! Predicts whether a principal's pull or push would be allowed. The checks run in the same order as for a real
//! request.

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

/// Returns the name of the account whose access is checked. The name is empty if the request names no account and the
/// caller, such as an operator, has no session. The results then apply to any account with the required role.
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
        let action = match needed {
            Role::Pull => "pull from",
            Role::Create => "push new images to",
            _ => "overwrite tags in",
        };
        let has = |is_allowed| Decision {
            is_allowed,
            reason: if is_allowed {
                format!("{who} has permission to {action} {name}")
            } else {
                format!("{who} may not {action} {name}, which requires the role {needed} or higher")
            },
        };
        self.admin
            .look(|view| match (&question.subject, caller.session()) {
                _ if !resource::is_login_required(view)? => Ok(Decision {
                    is_allowed: true,
                    reason: "authentication is off, so no login is needed".to_owned(),
                }),
                (Some(subject), _) => {
                    let mut decision = self.admin.decide(view, (subject, &[]), needed, name)?;
                    if matches!(subject, Subject::User(_)) && subject.created(view)?.is_none() {
                        decision.reason += &format!(
                            "; there is no local account {subject}, and this check ignores any \
                             groups that the user gets from an external login"
                        );
                    }
                    // Only administrators see the full reason, because it names a grant that may belong to another
                    // team.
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
                    reason: format!(
                        "any account with the role {needed} or a higher role on this repository may \
                         make this request"
                    ),
                }),
            })
    }

    /// Returns the reason why the scan or signature rules refuse this principal's pull, or `None` if they allow it. The
    /// principal's exemptions are taken into account. The inner result is an error if the rules could not be checked.
    async fn judge_rules(
        &self,
        question: &Question,
        pull: &Pull<'_>,
    ) -> Result<registry::content::Result<Option<String>>> {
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

    /// Predicts the outcome of a pull. `unreadable` is a blob of the image that no node can serve, if there is one.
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
                    "the image is not cached here, so a pull would request it from the upstream \
                     registry",
                );
            }
            None => return verdict("refused", "the repository has no such tag or digest"),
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
            "; a scan is pending, and its result may change whether the pull is allowed"
        } else {
            ""
        };
        match (self.judge_rules(question, &pull).await?, unreadable) {
            (Ok(Some(refusal)), _) => verdict("refused", format!("{refusal}{pending}")),
            (_, Some(blob)) if target.is_some() => verdict(
                "unknown",
                format!(
                    "the blob {blob} is not available here, so a pull would fetch it from the \
                     upstream registry"
                ),
            ),
            (_, Some(blob)) => verdict(
                "refused",
                format!(
                    "no reachable node has an intact copy of the blob {blob}; if it is lost, push the same image again"
                ),
            ),
            // Only administrators see the error, because it may contain the address of an upstream registry.
            (Err(error), None) if question.caller.authorize().is_ok() => verdict("unknown", error),
            (Err(_), None) => verdict(
                "unknown",
                "the scan and signature rules cannot be checked now",
            ),
            (Ok(None), None) if target.is_some() && question.reference.tag().is_some() => verdict(
                "unknown",
                "the rules allow a pull of the cached image, but the tag may now point to a \
                 different image in the upstream registry",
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
        let needs_push = match moved {
            Some(tag) => !self
                .admin
                .look(|view| Ok(metadata::policy::may_move_on_create(view, tag)?))?,
            None => false,
        };
        let access =
            self.judge_role(question, if needs_push { Role::Push } else { Role::Create })?;
        if !access.is_allowed {
            return verdict("refused", access.reason);
        } else if let Err(refusal) = self.cache.require_pushable(name) {
            return verdict("refused", refusal);
        } else if let Err(refusal) = self.registry.check_pushable(name).await {
            return verdict("refused", AdminError::from(refusal));
        }
        // Show the quota's usage only to callers who may push, since a refused push would show it to them anyway.
        let may_push = question.caller.require(name, Role::Create).is_ok();
        let refusal = self.admin.look(|view| {
            let reasons = Reasons::of(view, name)?;
            let immutable = moved
                .map(|tag| reasons.protecting_tag(tag, Deleter::Person))
                .transpose()?;
            Ok(match (immutable.flatten(), full_quota(view, name)?) {
                (Some(reason), _) => Some(format!("the tag is {reason}")),
                (None, Some(full)) if may_push => Some(format!(
                    "even a new layer of 1 byte would not fit: {}",
                    AdminError::from(full)
                )),
                (None, full) => {
                    full.map(|_| "a storage quota that covers this repository is full".to_owned())
                }
            })
        })?;
        match refusal {
            Some(refusal) => verdict("refused", refusal),
            None => verdict("allowed", access.reason),
        }
    }
}
