//! One node's services on the fixture, with logins, and how a step is taken there.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use access::{Access, AccessOptions, Credentials, Session};
use admin::catalog::Catalog;
use admin::{Admin, AdminError, Governance, Principal, Review, ReviewOptions, Reviewed as _};
use fixture::Fixture;
use metadata::command::{CollectManifests, Command, Precondition};
use metadata::ids::{LogIndex, NodeId};
use metadata::log::MetadataLog;
use metadata::policy::{ScanResults, image_name};
use metadata::{query, resource};
use oci::{Reference, RepositoryName, Tag};
use policy::Policies;
use proto::admin::{ApplyRequest, Plan, RewindRequest};
use proto::resource::{Finding, ScanResult, Severity};
use registry::{Caller, Chunk, Registry, RegistryError};
use serde_json::{Map, Value, json};

use crate::content::{self, Content, IMAGES};
use crate::counting::CountingLog;
use crate::steps::{Actor, Step};

pub(crate) const OPERATOR: &Principal = &Principal::Operator;
const ROBOTS: [&str; 5] = ["ann", "bob", "deploy", "reader", "signer"];
const ACCOUNTS: &str = "grant = [
    { subject = 'robot:ann', role = 'owner', repositories = 'shop/*' },
    { subject = 'robot:reader', role = 'push', repositories = '*' },
]";

struct Alone;

#[async_trait::async_trait]
impl admin::Peers for Alone {
    async fn await_revision(&self, _: LogIndex) -> Vec<NodeId> {
        Vec::new()
    }

    async fn login_sources(&self) -> Vec<(NodeId, Option<Vec<String>>)> {
        Vec::new()
    }
}

pub(crate) struct World {
    pub(crate) fixture: Fixture,
    pub(crate) admin: Admin,
    pub(crate) governance: Governance,
    pub(crate) registry: Arc<Registry>,
    pub(crate) cache: Arc<mirror::cache::Cache>,
    pub(crate) policies: Arc<Policies>,
    access: Arc<Access>,
    pub(crate) catalog: Catalog,
    tokens: BTreeMap<&'static str, String>,
    exported: Option<String>,
    releases: usize,
    /// The lookups and scanned keys of the services `admin` and `policy`.
    pub(crate) steps: Arc<AtomicU64>,
}

pub(crate) enum Outcome {
    /// A step without a plan.
    Done,
    Refused,
    /// With the plan of the dry run before it.
    Changed(Plan),
}

impl Outcome {
    pub(crate) fn label(&self, step: &Step) -> String {
        let name = format!("{step:?}");
        let name = name.split(['(', ' ']).next().unwrap();
        let outcome = match self {
            Outcome::Done => "done",
            Outcome::Refused => "refused",
            Outcome::Changed(plan) if plan.warnings.is_empty() => "passed",
            Outcome::Changed(_) => "warned",
        };
        format!("{name} {outcome}")
    }
}

pub(crate) fn name(repository: &str) -> RepositoryName {
    RepositoryName::parse(repository).unwrap()
}

pub(crate) fn caller() -> Caller {
    Caller {
        subject: "robot:reader".to_owned(),
        ..Caller::until(runtime::now() + Duration::from_secs(10))
    }
}

pub(crate) fn request(document: &str) -> ApplyRequest {
    ApplyRequest {
        document: document.to_owned(),
        ..ApplyRequest::default()
    }
}

impl World {
    pub(crate) async fn start(fixture: Fixture) -> World {
        World::with_scanner(fixture, None).await
    }

    pub(crate) async fn with_scanner(
        fixture: Fixture,
        scanner: Option<policy::scan::ScannerOptions>,
    ) -> World {
        let steps = Arc::default();
        let log: Arc<dyn MetadataLog> = Arc::new(CountingLog {
            log: fixture.log(),
            steps: Arc::clone(&steps),
        });
        let work = &fixture.work;
        let vault = fixture.vault.clone();
        let access = Access::new(
            log.clone(),
            vault,
            AccessOptions::default(),
            work.clock().clone(),
        );
        let access = Arc::new(access.unwrap());
        let admin = Admin::start(log.clone(), access.clone(), Arc::new(Alone), work.clone());
        let registry = fixture.registry();
        let cache = fixture.cache(&registry);
        let local = mirror::Local {
            log,
            registry: registry.clone(),
            subject: String::new(),
        };
        // The steps store the results.
        let options = policy::Options {
            retention_interval: Duration::ZERO,
            pull_interval: Duration::from_secs(3600),
            scanner,
        };
        let policies = Policies::start(local, cache.clone(), options, work);
        let mut world = World {
            catalog: Catalog::new(admin.clone(), registry.clone()).with_policies(policies.clone()),
            governance: Governance::new(
                admin.clone(),
                registry.clone(),
                cache.clone(),
                policies.clone(),
            ),
            cache,
            fixture,
            admin,
            registry,
            policies,
            access,
            tokens: BTreeMap::new(),
            exported: None,
            releases: 0,
            steps,
        };
        world.add_accounts().await;
        world
    }

    async fn add_accounts(&mut self) {
        let robots = json!({ "robot": ROBOTS.map(|name| json!({ "name": name })) }).to_string();
        for document in [&robots, ACCOUNTS] {
            let applied = self.governance.apply(OPERATOR, &request(document)).await;
            applied.unwrap();
        }
        self.admin.enable_auth(OPERATOR).await.unwrap();
        for robot in ROBOTS {
            let owner = format!("robot:{robot}");
            let created = self
                .admin
                .create_token(OPERATOR, &owner, None, String::new());
            self.tokens.insert(robot, created.await.unwrap().token);
        }
    }

    /// A robot's, or without one an anonymous client's.
    pub(crate) async fn session(&self, robot: Option<&str>) -> Session {
        let credentials = robot.map_or(Credentials::None, |robot| Credentials::Basic {
            user: robot.to_owned(),
            password: self.tokens[robot].clone(),
        });
        let client = Ipv4Addr::LOCALHOST.into();
        self.access
            .authenticate(&credentials, client)
            .await
            .unwrap()
    }

    async fn principal(&self, actor: Actor) -> Principal {
        match actor {
            Actor::Admin => Principal::Operator,
            Actor::Owner => Principal::Client(self.session(Some("ann")).await),
        }
    }

    pub(crate) async fn push_blob(
        &self,
        name: &RepositoryName,
        blob: &str,
    ) -> Result<(), RegistryError> {
        let chunk = Chunk {
            range: None,
            length_bytes: Some(blob.len() as u64),
            body: Box::pin(futures::stream::iter([Ok(blob.to_owned().into())])),
        };
        let digest = content::digest_of(blob);
        self.registry
            .push_blob(&caller(), name, &digest, chunk)
            .await
            .map(drop)
    }

    pub(crate) async fn push(
        &self,
        repository: &str,
        tag: Option<Tag>,
        content: &Content,
    ) -> Result<(), RegistryError> {
        let name = name(repository);
        for platform in &content.platforms {
            Box::pin(self.push(repository, None, &IMAGES[*platform])).await?;
        }
        for blob in &content.blobs {
            let digest = content::digest_of(blob);
            if self
                .registry
                .blob_info(&caller(), &name, &digest)
                .await
                .is_ok()
            {
                continue;
            }
            self.push_blob(&name, blob).await?;
        }
        let reference = tag.map_or(Reference::Digest(content.digest), Reference::Tag);
        let body = content.body.clone().into();
        self.registry
            .put_manifest(
                &caller(),
                &name,
                &reference,
                Vec::new(),
                None,
                body,
                Precondition::None,
            )
            .await
            .map(drop)
    }

    fn store_scan(&self, repository: &str, image: usize, is_vulnerable: bool) {
        let finding = Finding {
            id: "CVE-1".to_owned(),
            severity: Severity::High.into(),
            ..Finding::default()
        };
        let result = ScanResult {
            scanned_unix_ms: self.fixture.now_ms(),
            attempted_unix_ms: self.fixture.now_ms(),
            findings: Vec::from_iter(is_vulnerable.then_some(finding)),
            ..ScanResult::default()
        };
        let key = image_name(&name(repository), &IMAGES[image].digest);
        let command = resource::put::<ScanResults>(&key, result, None).unwrap();
        self.fixture.images.apply(command);
    }

    /// As with a rule for all untagged manifests, of any age.
    fn collect(&self) {
        let view = self.fixture.images.log.snapshot();
        let unneeded = query::unneeded_manifests(&view, 0, None, 32).unwrap();
        self.fixture
            .images
            .apply(Command::CollectManifests(CollectManifests {
                epoch: query::gc(&view).unwrap().epoch,
                min_age_ms: 0,
                manifests: unneeded.iter().map(|one| one.manifest).collect(),
            }));
    }

    async fn export(&self) -> String {
        let mut document = Map::new();
        let all = self.governance.get(OPERATOR, &[]).await.unwrap();
        for one in all.into_iter().filter(|one| one.is_applicable) {
            let entries = document.entry(one.kind).or_insert_with(|| json!([]));
            let entry = serde_json::from_str(&one.json).unwrap();
            entries.as_array_mut().unwrap().push(entry);
        }
        Value::Object(document).to_string()
    }

    pub(crate) async fn take(&mut self, step: &Step) -> Outcome {
        let pushed = match *step {
            Step::Push(repository, tag, image) => {
                self.push(repository, Tag::parse(tag).ok(), &IMAGES[image])
                    .await
            }
            Step::Sign {
                repository,
                image,
                key,
                is_referrer,
            } => {
                let tag = (!is_referrer).then(|| Tag::attached(&IMAGES[image].digest, "sig"));
                let signature = content::signature(&IMAGES[image], key, is_referrer);
                self.push(repository, tag, &signature).await
            }
            Step::Scan {
                repository,
                image,
                is_vulnerable,
            } => {
                self.store_scan(repository, image, is_vulnerable);
                Ok(())
            }
            Step::Export => {
                self.exported = Some(self.export().await);
                Ok(())
            }
            Step::Collect => {
                self.collect();
                Ok(())
            }
            Step::Wait => {
                self.fixture.age(Duration::from_secs(7200));
                Ok(())
            }
            _ => return self.take_planned(step).await,
        };
        match pushed {
            Ok(()) => Outcome::Done,
            Err(RegistryError::Denied(_)) => Outcome::Refused,
            Err(error) => panic!("{step:?}: {error}"),
        }
    }

    /// A dry run, and then the change under the plan's ID. It is strict unless the plan has warned.
    async fn take_planned(&mut self, step: &Step) -> Outcome {
        self.releases += usize::from(matches!(step, Step::Release(..)));
        let dry_run = Review::new(ReviewOptions {
            dry_run: true,
            ..ReviewOptions::default()
        });
        let refusal = self.change(step, &dry_run).await.unwrap_err();
        let Some(plan) = dry_run.plan() else {
            let is_fault = matches!(
                refusal,
                AdminError::Internal(_) | AdminError::Unavailable(_)
            );
            assert!(!is_fault, "{step:?}: {refusal}");
            return Outcome::Refused;
        };
        let review = Review::new(ReviewOptions {
            strict: plan.warnings.is_empty(),
            plan_id: plan.id.clone(),
            ..ReviewOptions::default()
        });
        let made = self.change(step, &review).await;
        assert!(
            made.is_ok(),
            "{step:?}: {made:?}, {plan:?}, {:?}",
            review.plan()
        );
        Outcome::Changed(plan)
    }

    async fn change(&self, step: &Step, review: &Review) -> admin::Result<()> {
        let governance = self.governance.reviewed(review);
        let release = format!("r{}", self.releases);
        match step {
            Step::Apply(actor, document) => {
                let who = self.principal(*actor).await;
                governance.apply(&who, &request(document)).await.map(drop)
            }
            Step::Reapply => {
                let document = self.exported.as_ref().ok_or_else(nothing)?;
                governance
                    .apply(OPERATOR, &request(document))
                    .await
                    .map(drop)
            }
            Step::Remove(actor, at) => {
                let who = self.principal(*actor).await;
                let kinds = [
                    "immutable",
                    "retention",
                    "scan",
                    "signature",
                    "quota",
                    "imageset",
                ];
                let all = governance.get(&who, &kinds.map(str::to_owned)).await?;
                let one = all.get(at % all.len().max(1)).ok_or_else(nothing)?;
                governance
                    .remove(&who, &one.kind, &one.name)
                    .await
                    .map(drop)
            }
            Step::Release(source, target) => {
                let file =
                    json!({ "name": release, "tag": [{ "source": source, "target": target }] });
                let request = request(&file.to_string());
                governance.apply_release(OPERATOR, &request).await.map(drop)
            }
            Step::RollBack => governance
                .roll_back_release(OPERATOR, &release)
                .await
                .map(drop),
            Step::Rewind => {
                let request = RewindRequest {
                    repositories: "*".to_owned(),
                    to: "2030-01-01T01:00:00Z".to_owned(),
                    ..RewindRequest::default()
                };
                governance.rewind(OPERATOR, &request).await.map(drop)
            }
            Step::Retain(actor) => {
                let who = self.principal(*actor).await;
                governance.retain(&who, "", false).await.map(drop)
            }
            _ => self.change_content(step, review).await,
        }
    }

    async fn change_content(&self, step: &Step, review: &Review) -> admin::Result<()> {
        let catalog = self.catalog.reviewed(review);
        match step {
            Step::DeleteTag(repository, tag) => catalog.delete_tag(OPERATOR, repository, tag).await,
            Step::DeleteImage(repository, image) => {
                let digest = IMAGES[*image].digest.to_string();
                catalog.delete_image(OPERATOR, repository, &digest).await
            }
            Step::DeleteReferrer(repository, image) => {
                let view = self.fixture.images.log.snapshot();
                let all =
                    query::referrer_digests(&view, &name(repository), &IMAGES[*image].digest, 1);
                let digest = all.unwrap().pop().ok_or_else(nothing)?.to_string();
                catalog.delete_image(OPERATOR, repository, &digest).await
            }
            Step::Restore(repository, image) => {
                let digest = IMAGES[*image].digest.to_string();
                catalog
                    .restore(OPERATOR, repository, &digest)
                    .await
                    .map(drop)
            }
            Step::RestoreTag(repository, tag) => catalog
                .restore_tag(OPERATOR, repository, tag, None)
                .await
                .map(drop),
            Step::DeleteUntagged => catalog.delete_untagged(OPERATOR, "*").await.map(drop),
            _ => unreachable!("{step:?} has no plan"),
        }
    }
}

fn nothing() -> AdminError {
    AdminError::NotFound("what the step needs".to_owned())
}
