//! Stands in for the leader's scan job. Its vulnerability database is a set of vulnerable images.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fixture::Fixture;
use metadata::command::Command;
use metadata::memory::MemoryLog;
use metadata::policy::{ScanResults, image_name, parse_image_name};
use metadata::resource::{self, SINGLETON};
use oci::{Digest, RepositoryName};
use parking_lot::Mutex;
use policy::scan::ScannerOptions;
use proto::resource::{Finding, ScanDatabase, ScanRequest, ScanResult, Severity};
use runtime::Clock;

metadata::plain_kind! {
    Requests(ScanRequest) = "scan-request", const IS_BOOKKEEPING: bool = true;
}
metadata::plain_kind! {
    Databases(ScanDatabase) = "scan-database", const IS_BOOKKEEPING: bool = true;
}

#[derive(Default)]
struct Database {
    version: u64,
    vulnerable: BTreeSet<Digest>,
    /// If set, every scan fails with this error.
    error: Option<&'static str>,
}

#[derive(Clone)]
pub(crate) struct Scanner {
    log: MemoryLog,
    clock: Clock,
    database: Arc<Mutex<Database>>,
}

/// Returns settings for a node that has a scanner. The program is never run.
pub(crate) fn options() -> ScannerOptions {
    ScannerOptions {
        program: "trivy".into(),
        arguments: Vec::new(),
        database: None,
        directory: std::env::temp_dir().join("argosy-unused-scanner"),
        timeout: Duration::from_secs(1),
        parallel: 1,
        image_max_bytes: 1,
    }
}

impl Scanner {
    /// Starts to serve scan requests.
    pub(crate) fn start(fixture: &Fixture) -> Scanner {
        let scanner = Scanner {
            log: fixture.images.log.clone(),
            clock: fixture.work.clock().clone(),
            database: Arc::default(),
        };
        tokio::spawn(scanner.clone().serve());
        scanner
    }

    async fn serve(self) {
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            for request in resource::list::<Requests>(&self.log.snapshot(), "", None, 100).unwrap()
            {
                let (name, digest) = parse_image_name(&request.name).unwrap();
                self.scan(&name, digest);
                self.apply(resource::delete::<Requests>(&request.name, None));
            }
        }
    }

    fn apply(&self, command: Command) {
        self.log.apply(command).unwrap();
    }

    /// Replaces the database with one that knows a vulnerability in `image`, as if another scan had already used it.
    pub(crate) fn update(&self, image: Digest) {
        let mut database = self.database.lock();
        database.version += 1;
        database.vulnerable.insert(image);
        let used = ScanDatabase {
            built_unix_ms: fixture::START_UNIX_MS + database.version,
            is_stale: false,
        };
        self.apply(resource::put::<Databases>(SINGLETON, used, None).unwrap());
    }

    pub(crate) fn fail_with(&self, error: &'static str) {
        self.database.lock().error = Some(error);
    }

    pub(crate) fn scan(&self, name: &RepositoryName, digest: Digest) {
        let (database, key) = (self.database.lock(), image_name(name, &digest));
        let finding = Finding {
            id: "CVE-2026-1".to_owned(),
            severity: Severity::High.into(),
            ..Finding::default()
        };
        let mut result = match database.error {
            Some(error) => ScanResult {
                error: error.to_owned(),
                ..resource::get::<ScanResults>(&self.log.snapshot(), &key)
                    .unwrap()
                    .map(|stored| stored.body)
                    .unwrap_or_default()
            },
            None => ScanResult {
                scanned_unix_ms: self.clock.unix_ms(),
                database_unix_ms: fixture::START_UNIX_MS + database.version,
                findings: Vec::from_iter(database.vulnerable.contains(&digest).then_some(finding)),
                ..ScanResult::default()
            },
        };
        result.attempted_unix_ms = self.clock.unix_ms();
        self.apply(resource::put::<ScanResults>(&key, result, None).unwrap());
    }
}
