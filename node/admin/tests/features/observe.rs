//! The state as real requests show it.

use std::collections::{BTreeMap, BTreeSet};

use access::{Role, Session};
use admin::{AdminError, Held, Principal, Review, ReviewOptions, Reviewed as _};
use metadata::command::{Command, DeleteTag, Precondition};
use metadata::response::{Rejection, Response};
use metadata::{imageset, query};
use oci::{Digest, Reference, RepositoryName, Tag};
use policy::{Action, Login, ManifestRequest, Pull};
use proto::admin::{ExplainImageRequest, ImageExplanation};
use registry::RegistryError;
use serde_json::Value;

use crate::content::{IMAGES, REPOSITORIES, TAGS};
use crate::unattended::Accounts;
use crate::world::{OPERATOR, World, caller, name};

const ROLES: [Role; 4] = [Role::Maintain, Role::Push, Role::Create, Role::Pull];

/// Images are named `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
#[derive(Default)]
pub(crate) struct Observed {
    pub(crate) tags: BTreeMap<String, Digest>,
    pub(crate) manifests: BTreeSet<String>,
    /// Of each tag and image that exists, whether the rules let a client pull it. Signatures are left out.
    pub(crate) pulls: BTreeMap<String, bool>,
    pub(crate) immutable: BTreeSet<String>,
    /// The repositories that take a new layer.
    pub(crate) with_room: BTreeSet<&'static str>,
    /// What a retention run would delete now.
    pub(crate) expiring: BTreeSet<String>,
    /// Each set with the tags and digests that it names.
    pub(crate) sets: BTreeMap<String, BTreeSet<String>>,
    /// By kind and name, as `get` prints them.
    pub(crate) resources: BTreeMap<(String, String), Value>,
    /// The highest role of anonymous clients.
    pub(crate) anonymous: Option<Role>,
    /// For each possible owner, their role on `prod/api`: their own, and by the tokens that they can make.
    pub(crate) reach: BTreeMap<&'static str, [Option<Role>; 2]>,
    /// Each manifest with the one that needs it: its index or its subject.
    pub(crate) needed_by: Vec<(String, String)>,
    /// For each tag, and each image that exists.
    pub(crate) explained: BTreeMap<String, ImageExplanation>,
    pub(crate) accounts: Accounts,
}

struct Reader<'a>(&'a Session);

impl Login for Reader<'_> {
    fn principal(&self) -> &str {
        self.0.principal()
    }

    fn is(&self, subject: &str) -> bool {
        self.0.is(subject)
    }

    fn may_push(&self) -> bool {
        false
    }

    fn is_scoped_for(&self, action: Action) -> bool {
        action == Action::Pull
    }
}

fn role(session: &Session, repository: &str) -> Option<Role> {
    let is_held = |role: &Role| session.require(&name(repository), *role).is_ok();
    ROLES.into_iter().find(is_held)
}

fn spelled(name: &RepositoryName, reference: &Reference) -> String {
    match reference {
        Reference::Tag(tag) => format!("{name}:{tag}"),
        Reference::Digest(digest) => format!("{name}@{digest}"),
    }
}

impl World {
    /// `None` if it does not exist.
    async fn pull(
        &self,
        session: &Session,
        name: &RepositoryName,
        reference: &Reference,
    ) -> Option<bool> {
        let found = self
            .registry
            .manifest_info(&caller(), name, reference)
            .await;
        let pull = Pull {
            repository: name,
            digest: found.ok()?.value.digest,
            upstream: None,
        };
        let request = ManifestRequest {
            // An observation must not put the image in use.
            is_sync: true,
            login: Some(&Reader(session)),
            user_agent: "docker/28",
            is_head: false,
            reference,
        };
        let admitted = self.policies.admit_request(&pull, request).await;
        Some(session.require(name, Role::Pull).is_ok() && admitted.is_ok())
    }

    fn is_immutable(&self, name: &RepositoryName, tag: &Tag) -> bool {
        let delete = Command::DeleteTag(DeleteTag {
            repository: name.clone(),
            tag: tag.clone(),
            precondition: Precondition::None,
        });
        matches!(
            self.try_out(delete),
            Response::Rejected(Rejection::Immutable { .. })
        )
    }

    fn try_out(&self, command: Command) -> Response {
        let tried = metadata::log::read(&*self.fixture.log(), |view| {
            Ok(metadata::apply::try_out(view, command))
        });
        tried.unwrap().unwrap()
    }

    /// No manifest refers to the blob, so it never counts towards a quota.
    async fn has_room(&self, repository: &str) -> bool {
        match self.push_blob(&name(repository), "x").await {
            Ok(()) => true,
            Err(RegistryError::Denied(_)) => false,
            Err(error) => panic!("{error}"),
        }
    }

    fn observe_content(&self, seen: &mut Observed) {
        let view = self.fixture.images.log.snapshot();
        for repository in REPOSITORIES {
            let name = name(repository);
            for (tag, digest) in query::tags_with_prefix(&view, &name, "").unwrap() {
                if self.is_immutable(&name, &tag) {
                    seen.immutable.insert(format!("{name}:{tag}"));
                }
                seen.tags.insert(format!("{name}:{tag}"), digest);
            }
            for digest in query::manifest_digests(&view, &name, None).unwrap() {
                let image = format!("{name}@{digest}");
                let subject = query::manifest(&view, &name, &digest)
                    .unwrap()
                    .unwrap()
                    .subject;
                let indexes = query::referencing(&view, &name, &digest, usize::MAX).unwrap();
                for other in indexes.into_iter().chain(subject) {
                    seen.needed_by
                        .push((image.clone(), format!("{name}@{other}")));
                }
                seen.manifests.insert(image);
            }
        }
        for set in ["deployed", "shop.deployed"] {
            for member in imageset::members(&view, set).unwrap() {
                let named = seen.sets.entry(set.to_owned()).or_default();
                let member = member.body;
                for (mark, reference) in [(':', member.tag), ('@', member.digest)] {
                    if !reference.is_empty() {
                        named.insert(format!("{}{mark}{reference}", member.repository));
                    }
                }
            }
        }
    }

    async fn observe_access(&self, seen: &mut Observed) {
        let anonymous = self.session(None).await;
        let roles = REPOSITORIES.map(|repository| role(&anonymous, repository));
        seen.anonymous = roles.into_iter().max().flatten();
        let robot = role(&self.session(Some("deploy")).await, "prod/api");
        for owner in ["ann", "bob"] {
            let session = self.session(Some(owner)).await;
            let own = role(&session, "prod/api");
            let who = Principal::Client(session);
            let admin = self.admin.reviewed(&Review::new(ReviewOptions {
                dry_run: true,
                ..ReviewOptions::default()
            }));
            let mut by_tokens = None;
            if robot > own {
                let made = admin
                    .create_token(&who, "robot:deploy", None, String::new())
                    .await;
                by_tokens = robot.filter(|_| matches!(made, Err(AdminError::Held(Held::DryRun))));
            }
            seen.reach.insert(owner, [own, by_tokens]);
        }
    }

    pub(crate) async fn observe(&self) -> Observed {
        let mut seen = Observed {
            accounts: self.observe_accounts().await,
            ..Observed::default()
        };
        self.observe_content(&mut seen);
        self.observe_access(&mut seen).await;
        for repository in REPOSITORIES {
            if self.has_room(repository).await {
                seen.with_room.insert(repository);
            }
        }
        let reader = self.session(Some("reader")).await;
        let tags = TAGS.map(|tag| Reference::parse(tag).unwrap());
        let digests = IMAGES.iter().map(|image| Reference::Digest(image.digest));
        for reference in tags.into_iter().chain(digests) {
            for name in REPOSITORIES.map(name) {
                let image = spelled(&name, &reference);
                let is_served = self.pull(&reader, &name, &reference).await;
                if is_served.is_some() || reference.tag().is_some() {
                    let request = ExplainImageRequest {
                        repository: name.to_string(),
                        reference: reference.to_string(),
                        principal: "robot:reader".to_owned(),
                    };
                    let explained = self.governance.explain(OPERATOR, &request).await;
                    seen.explained.insert(image.clone(), explained.unwrap());
                }
                seen.pulls
                    .extend(is_served.map(|is_served| (image, is_served)));
            }
        }
        let all = ["*".to_owned()];
        let (run, deletions) = self
            .policies
            .retain_confirmed(&all, true, "", None)
            .await
            .unwrap();
        let tags = run.tags.iter().filter(|one| one.is_deleted);
        seen.expiring
            .extend(tags.map(|one| format!("{}:{}", one.repository, one.tag)));
        seen.expiring.extend(deletions.manifests);
        let kinds = [
            "immutable",
            "retention",
            "scan",
            "signature",
            "imageset",
            "robot",
            "quota",
            "webhook",
        ];
        for one in self
            .governance
            .get(OPERATOR, &kinds.map(str::to_owned))
            .await
            .unwrap()
        {
            let entry = serde_json::from_str(&one.json).unwrap();
            seen.resources.insert((one.kind, one.name), entry);
        }
        seen
    }
}
