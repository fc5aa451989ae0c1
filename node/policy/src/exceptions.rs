//! The exceptions to pull rules. Clients that sign, push or delete an image read it first, and a rule must not stop them.

use mirror::MirrorError;
use oci::Reference;

use crate::{Policies, PolicyError, Pull, Requester};

const SIGNERS: [&str; 2] = ["cosign", "notation"];
/// It needs only a HEAD of the image that it attaches to.
const ATTACHER: &str = "oras";

/// What a client asks a token for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Reading.
    Pull,
    /// Creating tags and manifests.
    Push,
    /// Deleting them.
    Delete,
}

/// A client's rights in the repository that it reads.
pub trait Login: Sync {
    /// Its name in the audit log.
    fn principal(&self) -> &str;
    /// Whether it is this account, or in this group.
    fn is(&self, subject: &str) -> bool;
    /// By its grants: clients that push read with a token for pulls only.
    fn may_push(&self) -> bool;
    /// Whether it asked for a token with this action, and got it.
    fn is_scoped_for(&self, action: Action) -> bool;
}

/// A request for a manifest.
#[derive(Clone, Copy)]
pub struct ManifestRequest<'a> {
    /// `None` on a cluster without logins.
    pub login: Option<&'a dyn Login>,
    /// Empty if the header is absent.
    pub user_agent: &'a str,
    /// False for a GET.
    pub is_head: bool,
    /// The tag or digest in the request.
    pub reference: &'a Reference,
}

impl ManifestRequest<'_> {
    fn may_push(&self) -> bool {
        self.login.is_none_or(Login::may_push)
    }

    fn is_scoped_for(&self, action: Action) -> bool {
        self.login.is_some_and(|login| login.is_scoped_for(action))
    }

    fn is_attacher(&self) -> bool {
        self.user_agent.starts_with(ATTACHER)
    }

    fn claims_to_sign(&self) -> bool {
        let is_signer = SIGNERS
            .iter()
            .any(|signer| self.user_agent.starts_with(signer));
        (is_signer || (self.is_head && self.is_attacher())) && self.may_push()
    }

    /// Helm and `oras cp` push by digest, and read the manifest back to tag it.
    fn may_read_back(&self) -> bool {
        !self.is_head && self.reference.tag().is_none() && self.is_scoped_for(Action::Push)
    }

    /// A push gives up after 403 to its HEAD, and after 200 a runtime starts its cached copy. So that gets 404.
    fn refusal(&self, reason: String) -> PolicyError {
        // Before a delete, oras looks with a token for pulls only, and would take 404 for done.
        let may_be_deleting = self.is_scoped_for(Action::Delete)
            || (self.is_attacher()
                && self.is_scoped_for(Action::Pull)
                && !self.is_scoped_for(Action::Push));
        if self.is_head && self.may_push() && !may_be_deleting {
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
            claims_to_sign: request.claims_to_sign(),
            reference: request.reference,
        };
        let reason = match self.admit_for(pull, requester).await {
            Err(MirrorError::Denied(reason)) => reason,
            outcome => return outcome.map_err(PolicyError::Unreadable),
        };
        if let Some(login) = request.login.filter(|_| request.may_read_back())
            && self
                .was_just_pushed(pull, login.principal())
                .map_err(PolicyError::Unreadable)?
        {
            return Ok(());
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
            login: login.map(|login| login as _),
            user_agent,
            is_head: method == "HEAD",
            reference: &reference,
        };
        match request.refusal(String::new()) {
            _ if request.claims_to_sign() => "signs",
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
            (None, "GET cosign/2 tag", "signs"),
            (WRITER, "GET notation/1 digest", "signs"),
            (WRITER, "HEAD oras/1 tag", "signs"),
            (WRITER, "GET oras/1 digest", "denied"),
            (WRITER, "GET not-cosign/2 tag", "denied"),
            (PUSHING, "GET helm/4 digest", "reads back"),
            (PUSHING, "GET helm/4 tag", "denied"),
            (None, "GET helm/4 digest", "denied"),
            (PUSHING, "HEAD docker/28 digest", "hidden"),
            (WRITER, "HEAD containerd/2 tag", "hidden"),
            (None, "HEAD containerd/2 tag", "hidden"),
            (DELETING, "HEAD skopeo/1 tag", "denied"),
        ] {
            assert_eq!(decide(login, request), expected, "{request}");
        }
    }
}
