//! The exceptions to pull rules. A client reads an image's manifest before it pushes or deletes the image, and pull
//! rules must not block those operations.

use oci::Reference;
use registry::content::ContentError;

use crate::{Policies, PolicyError, Pull, Requester};

/// The `User-Agent` prefix of oras. It only chooses between two refusals, and exempts nobody.
const ORAS: &str = "oras";
/// The `User-Agent` prefixes of containerd and Docker. They send a token with push scope in every request of a push, so
/// a pull-only token identifies a pull.
const RUNTIMES: [&str; 2] = ["containerd/", "docker/"];

/// An action in the scope of a bearer token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Pulling manifests and blobs.
    Pull,
    /// Creating tags and manifests.
    Push,
    /// Deleting tags and manifests.
    Delete,
}

/// A client's identity, and its permissions in the repository that it is reading.
pub trait Login: Sync {
    /// Returns the client's name as it appears in the audit log.
    fn principal(&self) -> &str;
    /// Returns true if `subject` is the client's account or one of its groups.
    fn is(&self, subject: &str) -> bool;
    /// Returns true if the client's account may push. The token's scope is ignored, because clients use pull-only
    /// tokens for the reads during a push.
    fn may_push(&self) -> bool;
    /// Returns true if the client requested this action for its token and was granted it.
    fn is_scoped_for(&self, action: Action) -> bool;
}

/// A request for a manifest.
#[derive(Clone, Copy)]
pub struct ManifestRequest<'a> {
    /// The client's identity, or `None` if authentication is off.
    pub login: Option<&'a dyn Login>,
    /// The `User-Agent` header, or an empty string if it is absent.
    pub user_agent: &'a str,
    /// True for a HEAD request, and false for a GET.
    pub is_head: bool,
    /// True if a sync rule of another cluster sent the request. Such a request does not put the image in use.
    pub is_sync: bool,
    /// The tag or digest in the request.
    pub reference: &'a Reference,
}

impl ManifestRequest<'_> {
    /// Returns true for the request with which Helm reads back a chart that it has just pushed, in order to tag it.
    fn is_helm_push(&self) -> bool {
        self.user_agent.starts_with("Helm/") && self.is_scoped_for(Action::Push)
    }

    fn may_push(&self) -> bool {
        self.login.is_none_or(Login::may_push)
    }

    fn is_scoped_for(&self, action: Action) -> bool {
        self.login.is_some_and(|login| login.is_scoped_for(action))
    }

    /// Returns true if the client may be reading back a manifest that it just pushed. Helm and `oras cp` push by
    /// digest, and then fetch the manifest to tag it.
    fn may_read_back(&self) -> bool {
        !self.is_head && self.reference.tag().is_none() && self.is_scoped_for(Action::Push)
    }

    /// Returns the end of a refusal, which tells a client that may push how it can sign the image.
    fn hint_for_signers(&self) -> String {
        match self.login {
            Some(login) => format!(
                "; to sign the image, ask the rule's owner to add --exempt {}",
                input::shell_word(login.principal())
            ),
            None => {
                "; to sign the image, sign it in a repository without this rule, and copy it here \
                     with `clusterctl tag copy`"
                    .to_owned()
            }
        }
    }

    /// Chooses the error for a refused request. A HEAD request from a client that may push gets 404, unless the client
    /// seems to be deleting or pulling. A 403 would abort a push, and a 200 would let a runtime start its cached copy
    /// of the image.
    fn refusal(&self, reason: String) -> PolicyError {
        // Before deleting a manifest, oras checks for it with a pull-only token. It would take a 404 to mean that the
        // manifest is already deleted.
        let is_pull_only = self.is_scoped_for(Action::Pull) && !self.is_scoped_for(Action::Push);
        let may_be_deleting = self.is_scoped_for(Action::Delete)
            || (is_pull_only && self.user_agent.starts_with(ORAS));
        let is_pulling = is_pull_only
            && RUNTIMES
                .iter()
                .any(|name| self.user_agent.starts_with(name));
        if self.is_head && self.may_push() && !may_be_deleting && !is_pulling {
            PolicyError::Hidden(reason)
        } else {
            PolicyError::Denied(reason)
        }
    }
}

impl Policies {
    /// Applies the pull rules and their exceptions to a client's request.
    pub async fn admit_request(
        &self,
        pull: &Pull<'_>,
        request: ManifestRequest<'_>,
    ) -> Result<(), PolicyError> {
        let is = |subject: &str| request.login.is_some_and(|login| login.is(subject));
        let requester = Requester {
            is: &is,
            is_head: request.is_head,
            reference: request.reference,
        };
        let mut reason = match self.admit_for(pull, requester).await {
            Err(ContentError::Denied(reason)) => reason,
            Err(error) => return Err(PolicyError::Unreadable(error)),
            Ok(()) => {
                if !request.is_sync && !request.is_helm_push() {
                    // A HEAD also records the account as a puller, because a runtime that already has the image sends
                    // only a HEAD. If the token allows pushing, the HEAD is part of a push and does not record the
                    // account.
                    let is_pushing = request.is_head && request.is_scoped_for(Action::Push);
                    let account = request.login.filter(|_| !is_pushing).map(Login::principal);
                    self.note_pull(pull, account, !request.is_head);
                }
                return Ok(());
            }
        };
        // A block has no exceptions.
        if request.may_push()
            && (self.block_refusal(pull).await)
                .map_err(PolicyError::Unreadable)?
                .is_none()
        {
            if let Some(login) = request.login.filter(|_| request.may_read_back())
                && self
                    .was_just_pushed(pull, login.principal())
                    .map_err(PolicyError::Unreadable)?
            {
                return Ok(());
            }
            reason += &request.hint_for_signers();
        }
        Err(request.refusal(reason))
    }
}

#[cfg(test)]
mod tests {
    use metadata::testing::images::Images;

    use super::Action::{Delete, Pull, Push};
    use super::*;

    /// Whether it may push, and the actions of its token.
    struct Account(bool, &'static [Action]);

    impl Login for Account {
        fn principal(&self) -> &str {
            "user:ann"
        }
        fn is(&self, _: &str) -> bool {
            false
        }
        fn may_push(&self) -> bool {
            self.0
        }
        fn is_scoped_for(&self, action: Action) -> bool {
            self.1.contains(&action)
        }
    }

    const READER: Option<&Account> = Some(&Account(false, &[Pull]));
    const WRITER: Option<&Account> = Some(&Account(true, &[Pull]));
    const PUSHING: Option<&Account> = Some(&Account(true, &[Pull, Push]));
    const DELETING: Option<&Account> = Some(&Account(true, &[Pull, Delete]));

    /// `request` is the method, the user agent, and `tag` or `digest`.
    fn decide(login: Option<&Account>, request: &str) -> &'static str {
        let [method, user_agent, by] = Vec::from_iter(request.split(' '))[..] else {
            panic!("{request}");
        };
        let reference = match by {
            "tag" => Reference::Tag(oci::Tag::parse("v1").unwrap()),
            _ => Reference::Digest(Images::digest("image")),
        };
        let request = ManifestRequest {
            is_sync: false,
            login: login.map(|login| login as _),
            user_agent,
            is_head: method == "HEAD",
            reference: &reference,
        };
        match request.refusal(String::new()) {
            _ if request.may_read_back() => "reads back",
            PolicyError::Hidden(_) => "hidden",
            _ => "denied",
        }
    }

    #[test]
    fn only_who_may_push_gets_an_exception() {
        for agent in ["cosign/2", "notation/1", "oras/1", "docker/28", ""] {
            for request in [
                "GET {} tag",
                "GET {} digest",
                "HEAD {} tag",
                "HEAD {} digest",
            ] {
                let request = request.replace("{}", agent);
                assert_eq!(decide(READER, &request), "denied", "{request}");
            }
        }
    }

    #[test]
    fn each_client_gets_the_exception_that_it_needs() {
        for (login, request, expected) in [
            (None, "GET cosign/2 tag", "denied"),
            (WRITER, "GET notation/1 digest", "denied"),
            (WRITER, "HEAD oras/1 tag", "denied"),
            (WRITER, "GET oras/1 digest", "denied"),
            (PUSHING, "GET helm/4 digest", "reads back"),
            (PUSHING, "GET helm/4 tag", "denied"),
            (None, "GET helm/4 digest", "denied"),
            (PUSHING, "HEAD docker/28 digest", "hidden"),
            (WRITER, "HEAD containerd/2 tag", "denied"),
            (WRITER, "HEAD docker/28 tag", "denied"),
            (PUSHING, "HEAD containerd/2 tag", "hidden"),
            (WRITER, "HEAD crane/1 tag", "hidden"),
            (None, "HEAD containerd/2 tag", "hidden"),
            (DELETING, "HEAD skopeo/1 tag", "denied"),
        ] {
            assert_eq!(decide(login, request), expected, "{request}");
        }
    }
}
