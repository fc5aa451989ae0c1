//! The service as it runs, on the fixture.

mod audit;
mod backups;
mod dry_runs;
mod history;
mod kinds;
mod logins;
mod plans;
mod tokens;
mod usage;

use access::AccessOptions;
use fixture::Fixture;
use metadata::resource::Invalid;

use super::*;
use crate::settings::{Participant, Schema, Settings, Values};

const OPERATOR: &Principal = &Principal::Operator;

struct Alone;

#[async_trait]
impl Peers for Alone {
    async fn await_revision(&self, _: LogIndex) -> Vec<NodeId> {
        Vec::new()
    }

    async fn login_sources(&self) -> Vec<(NodeId, Option<Vec<String>>)> {
        Vec::new()
    }
}

/// The real schema is in the crate `config`, which tests the settings.
struct AnyValue;

impl Schema for AnyValue {
    fn defaults(&self) -> Values {
        Values::new()
    }

    fn normalize(&self, _: &str, text: &str) -> std::result::Result<String, Invalid> {
        Ok(text.to_owned())
    }

    fn check(&self, _: &Values) -> std::result::Result<(), Invalid> {
        Ok(())
    }
}

pub(crate) fn start(fixture: &Fixture) -> Admin {
    start_with(fixture, AccessOptions::default())
}

fn start_with(fixture: &Fixture, options: AccessOptions) -> Admin {
    let (vault, clock) = (fixture.vault.clone(), fixture.work.clock().clone());
    let access = Access::new(fixture.log(), vault, options, clock).unwrap();
    Admin::start(
        fixture.log(),
        Arc::new(access),
        Arc::new(Alone),
        fixture.work.clone(),
    )
}

fn start_governance(fixture: &Fixture) -> Governance {
    let registry = fixture.registry();
    let local = registry::content::Local {
        log: fixture.log(),
        registry: registry.clone(),
        subject: String::new(),
    };
    let options = policy::Options {
        retention_interval: Duration::ZERO,
        pull_interval: Duration::from_secs(60),
        scanner: None,
    };
    let cache = fixture.cache(&registry);
    let policies = policy::Policies::start(local, cache.clone(), options, &fixture.work);
    let (vault, node) = (fixture.vault.clone(), Participant::default());
    let settings = Settings::new(
        fixture.log(),
        vault,
        Box::new(AnyValue),
        node,
        Values::new(),
    );
    let admin = start(fixture).with_settings(settings.unwrap());
    Governance::new(admin, registry, cache, policies)
}
