//! The service as it runs, on the fixture.

mod audit;
mod backups;
mod dry_runs;
mod kinds;
mod plans;
mod tokens;
mod usage;

use access::AccessOptions;
use fixture::Fixture;

use super::*;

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

fn start(fixture: &Fixture) -> Admin {
    let (vault, clock) = (fixture.vault.clone(), fixture.work.clock().clone());
    let access = Access::new(fixture.log(), vault, AccessOptions::default(), clock).unwrap();
    Admin::start(
        fixture.log(),
        Arc::new(access),
        Arc::new(Alone),
        fixture.work.clone(),
    )
}
