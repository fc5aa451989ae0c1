//! One node's services on the fixture, with logins, and how a step is taken there.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use access::{Access, AccessOptions, Credentials, Session};
use admin::catalog::Catalog;
use admin::{Admin, Governance, Principal};
use fixture::Fixture;
use metadata::command::{CollectManifests, Command, Precondition};
use metadata::ids::{LogIndex, NodeId};
use metadata::log::MetadataLog;
use metadata::policy::{ScanResults, image_name};
use metadata::{query, resource};
use oci::{Reference, RepositoryName, Tag};
use policy::Policies;
use proto::admin::{ApplyRequest, Plan};
use proto::resource::{Finding, ScanResult, Severity};
use registry::{Caller, Chunk, Registry, RegistryError};
use serde_json::{Map, Value, json};

use crate::content::{self, Content, IMAGES};
use crate::counting::CountingLog;
use crate::scanner::{self, Scanner};
use crate::steps::{Actor, Step};

pub(crate) const OPERATOR: &Principal = &Principal::Operator;
const ROBOTS: [&str; 8] = [
    "ann", "bob", "boss", "ci", "deploy", "reader", "root", "signer",
];
const ACCOUNTS: &str = "grant = [
    { subject = 'robot:ann', role = 'owner', repositories = 'shop/*' },
    { subject = 'robot:reader', role = 'push', repositories = '*' },
    { subject = 'robot:boss', role = 'admin', repositories = '*' },
    { subject = 'robot:root', role = 'admin', repositories = '*' },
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
    pub(crate) access: Arc<Access>,
    pub(crate) catalog: Catalog,
    pub(crate) scanner: Scanner,
    pub(crate) tokens: BTreeMap<&'static str, String>,
    /// The latest token that `robot:root` has made for `robot:ci`.
    pub(crate) token_by_root: Option<String>,
    /// The revision at which `imageset apply` last wrote the set `deployed`.
    pub(crate) deployed_at: Option<u64>,
    pub(crate) exported: Option<String>,
    pub(crate) releases: usize,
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

    /// Starts a node whose scans are made by [`World::scanner`].
    pub(crate) async fn scanning() -> World {
        World::with_scanner(Fixture::default(), Some(scanner::options())).await
    }

    pub(crate) async fn with_scanner(
        fixture: Fixture,
        scanner: Option<policy::scan::ScannerOptions>,
    ) -> World {
        let steps = Arc::default();
        let counting = |leads| -> Arc<dyn MetadataLog> {
            Arc::new(CountingLog {
                log: fixture.log(),
                steps: Arc::clone(&steps),
                leads,
            })
        };
        let log = counting(true);
        let work = &fixture.work;
        let vault = fixture.vault.clone();
        let access = Access::new(
            log.clone(),
            vault,
            AccessOptions::default(),
            work.clock().clone(),
        );
        let access = Arc::new(access.unwrap());
        let admin = Admin::start(log, access.clone(), Arc::new(Alone), work.clone());
        let registry = fixture.registry();
        let cache = fixture.cache(&registry);
        let local = registry::content::Local {
            // The real scan job must not run, because the steps store the results.
            log: counting(false),
            registry: registry.clone(),
            subject: String::new(),
        };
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
            scanner: Scanner::start(&fixture),
            token_by_root: None,
            deployed_at: None,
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

    pub(crate) async fn principal(&self, actor: Actor) -> Principal {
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
            id: "CVE-2026-1".to_owned(),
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
        // The empty list lets `--prune` compare disabled accounts.
        let mut document = Map::from_iter([("disabled".to_owned(), json!([]))]);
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
            Step::ScanWithDatabase(repository, image) => {
                self.scanner.scan(&name(repository), IMAGES[image].digest);
                Ok(())
            }
            Step::NewDatabase(image) => {
                self.scanner.update(IMAGES[image].digest);
                Ok(())
            }
            Step::MakeToken => return self.make_token().await,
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

    async fn make_token(&mut self) -> Outcome {
        if !self.observe_accounts().await.can_log_in.contains("root") {
            return Outcome::Refused;
        }
        let root = Principal::Client(self.session(Some("root")).await);
        let made = self
            .admin
            .create_token(&root, "robot:ci", None, String::new());
        let Ok(made) = made.await else {
            return Outcome::Refused;
        };
        self.token_by_root = Some(made.token);
        Outcome::Done
    }
}
