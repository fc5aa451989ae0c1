//! A sample of every kind of resource goes through backup, restore, `get` and `apply`, and must fare as [`KINDS`] says.

use std::assert_matches;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::ControlFlow;

use access::Credentials;
use access::kinds::{Locks, SsoIdentities, Tokens, Users};
use bytes::Bytes;
use metadata::backup::{self, Incarnation, Keep, Restoration};
use metadata::command::{Command, PutResource};
use metadata::key::{self, Table};
use metadata::kinds::{Backup, KINDS, Readers, Restore};
use metadata::resource::{ABSENT, LoginRequired, SINGLETON};
use metadata::testing::images::Images;
use proto::admin::{
    AddWebhookRequest, ApplyRequest, CreateTokenRequest, DescribedResource, SetScheduleRequest,
};
use proto::resource::{BackupSchedule, SsoIdentity, UserLock, Webhook};

use super::*;

/// Every password and stored secret of the samples.
const SECRET: &str = "not-to-be-shown";

/// One entry of each kind that documents can create, within the patterns of the owner if owners may read it.
const DOCUMENT: &str = r#"
    immutable = [{repositories='app*', tags='v*'}]
    quota = [{repositories='app*', limit='1GB'}]
    retention = [{repositories='app*', tags='dev-*', keep_last=3}]
    scan = [{repositories='app*', every='1d', block='high', allow='CVE-2026-1=2031-01-01', exempt='robot:app.ci'}]
    signature = [{repositories='app*', keys="-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VwAyEA7Bcrk61eVjv0kyxw4SRQNMNUZ+8u/U1k6/gZaDRn4r8=\n-----END PUBLIC KEY-----"}]
    block = [{digest='BLOCKED', reason='leaked'}]
    upstream = [{name='hub', url='https://hub.invalid'}]
    sync = [{name='copy', to='https://far.invalid', repositories='app'}]
    imageset = [{name='app.live', images='app:v1', team='app*'}]
    route = [{network='10.0.0.0/8', region='east'}]
    setting = [{key='scan.timeout_ms', value='1min'}]
    edge-policy = [{max_absence='3d'}]
    trusted-key = [{name='hq', key='7Bcrk61eVjv0kyxw4SRQNMNUZ+8u/U1k6/gZaDRn4r8=', repositories='app'}]
    robot = [{name='app.ci', team='app*'}, {name='old'}]
    membership = [{member='robot:old', group='builders'}]
    grant = [{subject='user:owner', role='owner', repositories='app*'}, {subject='user:plain', role='maintain', repositories='app*'}]
    disabled = [{account='robot:old'}]
    password-policy = [{min_length=10}]
    allowed-host = [{host='hooks.invalid'}]"#;

type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// No service that would connect to the hosts of the samples is started.
struct Cluster {
    fixture: Fixture,
    governance: Governance,
}

impl Cluster {
    fn on(fixture: Fixture) -> Cluster {
        let governance = start_governance(&fixture);
        Cluster {
            fixture,
            governance,
        }
    }

    fn with_image() -> Cluster {
        let fixture = Fixture::default();
        let images = &fixture.images;
        images.push(images.image("v1", &["layer"], &["v1"]));
        images.push(images.image("blocked", &["layer"], &["blocked"]));
        Cluster::on(fixture)
    }

    async fn apply(&self, who: &Principal, document: &str) -> Result<Vec<String>> {
        let request = ApplyRequest {
            document: document.to_owned(),
            ..ApplyRequest::default()
        };
        let reply = Box::pin(self.governance.apply(who, &request)).await?;
        Ok(Vec::from_iter(
            reply.resources.into_iter().map(|one| one.action),
        ))
    }

    async fn get(&self, who: &Principal, kinds: &[&str]) -> Result<Vec<DescribedResource>> {
        let kinds = Vec::from_iter(kinds.iter().map(|kind| (*kind).to_owned()));
        self.governance.get(who, &kinds).await
    }

    async fn log_in(&self, user: &str) -> Principal {
        let credentials = Credentials::Basic {
            user: user.to_owned(),
            password: SECRET.to_owned(),
        };
        let access = &self.governance.admin.access;
        let session = access.authenticate(&credentials, Ipv4Addr::LOCALHOST.into());
        Principal::Client(session.await.unwrap())
    }

    fn put<K: Kind>(&self, name: &str, body: K::Body) {
        let put = resource::put::<K>(name, body, None).unwrap();
        self.fixture.images.apply(put);
    }

    fn records(&self) -> Records {
        let mut records = Records::new();
        let view = self.fixture.images.log.snapshot();
        for table in Table::ALL {
            view.scan(&key::table(table), None, &mut collect(&mut records))
                .unwrap();
        }
        records
    }

    fn backup(&self, keep: Keep) -> Records {
        let mut records = Records::new();
        let view = self.fixture.images.log.snapshot();
        backup::visit_keeping(&view, keep, &mut collect(&mut records)).unwrap();
        records
    }

    /// A new cluster whose state is the restored backup.
    fn restored(&self) -> Cluster {
        let incarnation = Incarnation {
            cluster_id: "restored".to_owned(),
            upload_key: Bytes::from_static(&[1; 32]),
            copies: 1,
            write_copies: 1,
            restored_from: "a backup".to_owned(),
        };
        let log = self.fixture.copy_of_log();
        let mut restoration = Restoration::new(incarnation, log.snapshot().applied(), None);
        let backup = self.backup(Keep::Nothing);
        let mut records = Vec::new();
        for (key, value) in &backup {
            records.extend(restoration.rewrite(key, value).unwrap());
        }
        records.extend(restoration.finish().unwrap().0);
        for key in self.records().into_keys() {
            log.damage(key, None);
        }
        for (key, value) in records {
            log.damage(key.into_owned(), Some(value.into_owned()));
        }
        let mut fixture = Fixture::default();
        fixture.images.log = log;
        Cluster::on(fixture)
    }

    /// The kinds whose services hold still.
    fn paused(&self) -> Vec<&'static str> {
        let view = self.fixture.images.log.snapshot();
        let schedule = crate::backups::status(&view).unwrap();
        let sync = resource::get::<mirror::sync::Progress>(&view, "copy").unwrap();
        let retention = crate::governance::retention_pause::is_paused(&view).unwrap();
        let all = [
            ("retention", retention),
            ("sync", sync.is_none()),
            ("backup-schedule", schedule.progress.is_none()),
        ];
        Vec::from_iter(all.iter().filter(|one| one.1).map(|one| one.0))
    }
}

fn collect(records: &mut Records) -> impl FnMut(&[u8], &[u8]) -> ControlFlow<()> {
    |key, value| {
        records.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    }
}

fn with_prefix(records: &Records, prefix: &[u8]) -> Records {
    let mut records = records.clone();
    records.retain(|key, _| key.starts_with(prefix));
    records
}

fn of_kind(records: &Records, kind: &str) -> Records {
    with_prefix(records, &key::resource(kind, ""))
}

/// What `clusterctl get` prints.
fn document(resources: &[DescribedResource]) -> String {
    let mut lists = BTreeMap::<_, Vec<serde_json::Value>>::new();
    for one in resources {
        let entry = serde_json::from_str(&one.json).unwrap();
        lists.entry(&one.kind).or_default().push(entry);
    }
    serde_json::to_string(&lists).unwrap()
}

struct Samples {
    cluster: Cluster,
    owner: Principal,
    plain: Principal,
    /// The secrets and their hashes.
    hidden: Vec<String>,
}

impl Samples {
    async fn new() -> Samples {
        let cluster = Cluster::with_image();
        let admin = &cluster.governance.admin;
        for user in ["owner", "plain"] {
            let added = admin.add_user(OPERATOR, user, SECRET.to_owned());
            added.await.unwrap();
        }
        let document = DOCUMENT.replace("BLOCKED", &Images::digest("blocked").to_string());
        cluster.apply(OPERATOR, &document).await.unwrap();
        cluster.put::<Locks>("gone", UserLock::default());
        cluster.put::<SsoIdentities>("guest", SsoIdentity::default());
        cluster.put::<LoginRequired>(SINGLETON, LoginRequired::default());
        let mut samples = Samples {
            owner: cluster.log_in("owner").await,
            plain: cluster.log_in("plain").await,
            hidden: vec![SECRET.to_owned()],
            cluster,
        };
        samples.add_secrets().await;
        samples.add_the_rest();
        samples
    }

    async fn add_secrets(&mut self) {
        let admin = &self.cluster.governance.admin;
        let token = CreateTokenRequest {
            owner: "user:plain".to_owned(),
            ..CreateTokenRequest::default()
        };
        let token = admin.issue_token(OPERATOR, token).await.unwrap().token;
        let webhook = AddWebhookRequest {
            name: "app.hook".to_owned(),
            url: format!("https://hooks.invalid/{SECRET}"),
            headers: vec![format!("Authorization: {SECRET}")],
            ..AddWebhookRequest::default()
        };
        let signing = admin.add_webhook(&self.owner, &webhook).await.unwrap();
        let schedule = SetScheduleRequest {
            keeps_variables: false,
            schedule: Some(BackupSchedule {
                store: "/backups".to_owned(),
                interval_ms: 1000,
                keep: 1,
            }),
            variables: [("AWS_SECRET_ACCESS_KEY".to_owned(), SECRET.to_owned())].into(),
        };
        let scheduled = admin.set_backup_schedule(OPERATOR, &schedule);
        scheduled.await.unwrap();

        let view = self.cluster.fixture.images.log.snapshot();
        let user = resource::get::<Users>(&view, "plain").unwrap().unwrap();
        let stored = resource::list::<Tokens>(&view, "", None, 1).unwrap();
        let hash = hex::encode(&stored[0].body.sha256);
        self.hidden
            .extend([token, signing.unwrap(), user.body.password_hash, hash]);
    }

    /// An empty body for the kinds that `get` does not show. Neither backups nor restores read it.
    fn add_the_rest(&self) {
        let records = self.cluster.records();
        for kind in KINDS {
            // Apply writes a first survival goal by itself, without an event.
            if !of_kind(&records, kind.name).is_empty() && kind.readers != Readers::AuditLog {
                continue;
            }
            assert!(
                matches!(kind.readers, Readers::Cluster | Readers::AuditLog),
                "add a real sample of {}",
                kind.name
            );
            let put = PutResource {
                kind: kind.name.to_owned(),
                name: "sample".to_owned(),
                expected: Some(ABSENT),
                body: Bytes::new(),
                feature_level: metadata::feature_level::RESOURCES_LEVEL,
                team: String::new(),
                summary: String::new(),
                in_backups: kind.is_in_backups(),
                is_bookkeeping: kind.is_bookkeeping(),
            };
            self.cluster.fixture.images.apply(Command::PutResource(put));
        }
    }

    async fn check_backup_and_restore(&self) {
        let cluster = &self.cluster;
        let before = cluster.records();
        let listed = KINDS.iter().map(|kind| of_kind(&before, kind.name).len());
        let stored = with_prefix(&before, &key::table(Table::Resource)).len();
        assert_eq!(listed.sum::<usize>(), stored, "a kind is not listed");
        assert!(cluster.paused().is_empty());

        let restored = cluster.restored();
        let after = restored.records();
        // As `argosy init --restore` does.
        let admin = &restored.governance.admin;
        admin.pause_retention(OPERATOR).await.unwrap();
        let paused = restored.paused();
        let backups = [
            cluster.backup(Keep::Nothing),
            cluster.backup(Keep::Bucket),
            cluster.backup(Keep::BucketAndProgress),
        ];
        for kind in KINDS {
            let sample = of_kind(&before, kind.name);
            let held = backups.each_ref().map(|one| of_kind(one, kind.name).len());
            let wanted = [kind.is_in_backups(), kind.backup != Backup::No, true];
            let wanted = wanted.map(|is_held| usize::from(is_held) * sample.len());
            assert_eq!(held, wanted, "{}", kind.name);
            let fate = match of_kind(&after, kind.name) {
                left if left.is_empty() => Restore::Dropped,
                left if left != sample => Restore::Extended,
                _ if paused.contains(&kind.name) => Restore::Paused,
                _ => Restore::Kept,
            };
            assert_eq!(fate, kind.restore, "{}", kind.name);
        }

        let shown = cluster.get(OPERATOR, &[]).await.unwrap();
        let shown_after = restored.get(OPERATOR, &[]).await.unwrap();
        assert_eq!(document(&shown_after), document(&shown));
    }

    async fn check_readers(&self) {
        let view = self.cluster.fixture.images.log.snapshot();
        let events = metadata::event::after(&view, 0, usize::MAX, |_| true);
        let events = events.unwrap().events;
        let mut shown = format!("{events:?}");
        for kind in KINDS {
            let action = format!("{}.put", kind.name);
            let mut seen = vec![events.iter().any(|event| event.action == action)];
            for who in [OPERATOR, &self.owner, &self.plain, &Principal::Anybody] {
                let named = self.cluster.get(who, &[kind.name]).await;
                let named = named.unwrap_or_default();
                let mut all = self.cluster.get(who, &[]).await.unwrap_or_default();
                all.retain(|one| one.kind == kind.name);
                assert_eq!(all, named);
                seen.push(!named.is_empty());
                shown += &format!("{named:?}");
            }
            let wanted = match kind.readers {
                Readers::Cluster => [false, false, false, false, false],
                Readers::AuditLog => [true, false, false, false, false],
                Readers::Admins => [true, true, false, false, false],
                Readers::Owners => [true, true, true, false, false],
            };
            assert_eq!(seen, wanted, "{}", kind.name);

            let webhook = Webhook {
                actions: vec![action],
                ..Webhook::default()
            };
            let is_known = webhook::unmatched_actions(&webhook).is_empty();
            assert_eq!(is_known, seen[0], "a webhook for {}", kind.name);
        }
        for secret in &self.hidden {
            assert!(!shown.contains(secret), "{secret} is shown");
        }
    }

    async fn check_apply(&self) {
        let cluster = &self.cluster;
        for kind in KINDS {
            let shown = cluster.get(OPERATOR, &[kind.name]).await;
            let shown = shown.unwrap_or_default();
            let text = if shown.is_empty() {
                format!("{} = [{{name='sample'}}]", kind.name)
            } else {
                document(&shown)
            };
            let actions = cluster.apply(OPERATOR, &text).await;
            if shown.iter().any(|one| one.is_applicable) {
                assert_eq!(actions.unwrap(), vec!["keep"; shown.len()], "{text}");
            } else {
                assert_matches!(actions, Err(AdminError::Invalid(_)), "{text}");
            }
            assert!(cluster.apply(&self.plain, &text).await.is_err(), "{text}");
            if kind.readers != Readers::Owners {
                assert!(cluster.apply(&self.owner, &text).await.is_err(), "{text}");
            }
        }

        let mut shown = cluster.get(OPERATOR, &[]).await.unwrap();
        shown.retain(|one| one.is_applicable);
        let other = Cluster::with_image();
        other.apply(OPERATOR, &document(&shown)).await.unwrap();
        let copied = other.get(OPERATOR, &[]).await.unwrap();
        assert_eq!(document(&copied), document(&shown));
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_is_backed_up_restored_shown_and_applied_as_it_is_listed() {
    let samples = Samples::new().await;
    samples.check_backup_and_restore().await;
    samples.check_readers().await;
    samples.check_apply().await;
}
