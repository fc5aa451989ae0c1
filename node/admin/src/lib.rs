//! Administrative operations, independent of the API through which they are requested.
//!
//! Every operation takes a [`Principal`], authorizes it, and returns typed errors. Any node can serve any operation,
//! because the log forwards proposals to the leader. A change of permissions returns once every reachable node has
//! applied it.
//!
//! This crate must not depend on gRPC, HTTP or Raft.

mod accounts;
pub mod airgap;
pub mod backups;
pub mod catalog;
mod change;
pub mod cluster;
mod comparison;
mod documents;
mod error;
mod events;
pub mod gc;
pub mod governance;
mod health;
mod history;
mod names;
mod plan;
mod principal;
mod releases;
mod services;
pub mod settings;
mod sites;
mod teams;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use access::Access;
use async_trait::async_trait;
// Put this attribute on each public `async fn`. It boxes the future, so that the code is compiled once here instead of
// in every calling crate. See design decision 70.
use boxed::boxed;
use metadata::ids::{LogIndex, NodeId};
use metadata::log::{self, MetadataLog};
use metadata::resource::{self, Kind, Stored};
use metadata::view::{MetadataView, Stoppable};
use runtime::{Shutdown, offload};

pub use accounts::auth::{AuthStatus, ClusterSources, Decision};
pub use accounts::tokens::{CreatedToken, ListedToken};
pub use change::Change;
pub use documents::read_offline;
pub use error::AdminError;
pub use events::audit::{EventFilter, EventPage, Verified};
pub use events::configured_webhooks::WEBHOOK_PREFIX;
pub use governance::Governance;
pub use health::{describe_backlog, expiring_tokens};
pub use plan::preview::Preview;
pub use plan::{Held, Review, ReviewOptions, Reviewed};
pub use principal::Principal;
pub use services::Services;
pub use sites::imagesets::image_set_summaries;
pub use sites::remotes::Remotes;
pub use teams::name_prefix;
pub use teams::namespaces::{Namespace, TeamEntry};

/// The outcome of an operation.
pub type Result<T> = std::result::Result<T, AdminError>;

/// The timeout for one read barrier or Raft proposal.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of resources in one page. A resource is at most 256 KiB, and usually much smaller.
pub const PAGE: usize = 500;

/// The requests that this service sends to the other nodes.
#[async_trait]
pub trait Peers: Send + Sync + 'static {
    /// Waits until every member has applied `revision`, and returns those that did not confirm it in time.
    async fn await_revision(&self, revision: LogIndex) -> Vec<NodeId>;

    /// Returns the login sources configured on each of the other members. The value is `None` for an unreachable
    /// member.
    async fn login_sources(&self) -> Vec<(NodeId, Option<Vec<String>>)>;
}

/// The administration service of one node. Clones share the same state.
#[derive(Clone)]
pub struct Admin {
    log: Arc<dyn MetadataLog>,
    access: Arc<Access>,
    peers: Arc<dyn Peers>,
    work: Shutdown,
    review: Review,
    settings: Option<Arc<settings::Settings>>,
    segments: Arc<events::audit::Segments>,
}

impl Reviewed for Admin {
    fn reviewed(&self, review: &Review) -> Admin {
        Admin {
            review: review.clone(),
            ..self.clone()
        }
    }
}

/// Implements `Reviewed` for a service that makes all its changes through its `admin` field.
macro_rules! reviewed_by_admin {
    ($service:ty) => {
        impl crate::Reviewed for $service {
            fn reviewed(&self, review: &crate::Review) -> Self {
                Self {
                    admin: self.admin.reviewed(review),
                    ..self.clone()
                }
            }
        }
    };
}
use reviewed_by_admin;

impl Admin {
    /// Creates the service and starts its background tasks, which run until `work` shuts down.
    pub fn start(
        log: Arc<dyn MetadataLog>,
        access: Arc<Access>,
        peers: Arc<dyn Peers>,
        work: Shutdown,
    ) -> Admin {
        let admin = Admin {
            log,
            access,
            peers,
            work,
            review: Review::default(),
            settings: None,
            segments: Arc::default(),
        };
        admin
            .work
            .background("maintain authentication", admin.clone().maintain());
        admin
            .work
            .background("record token uses", admin.clone().record_token_uses());
        (admin.work).background("renew sign-ons", admin.clone().renew_sign_ons());
        (admin.work).background("retry LDAP", admin.clone().retry_ldap());
        admin
    }

    /// Lets the service show and change the cluster's settings.
    #[must_use]
    pub fn with_settings(self, settings: Arc<settings::Settings>) -> Admin {
        Admin {
            settings: Some(settings),
            ..self
        }
    }

    /// Returns one page of the resources of kind `K`, starting after the name `after`. Secrets are redacted.
    pub async fn list<K: Kind>(
        &self,
        principal: &Principal,
        after: Option<&str>,
    ) -> Result<Vec<Stored<K::Body>>> {
        principal.authorize_reading()?;
        let page = self.read_unchecked(|view| Ok(resource::list::<K>(view, "", after, PAGE)?));
        let redact = |stored: Stored<K::Body>| Stored {
            body: K::redact(stored.body),
            ..stored
        };
        Ok(page.await?.into_iter().map(redact).collect())
    }

    fn now_ms(&self) -> u64 {
        self.work.clock().unix_ms()
    }

    /// Checks that the principal is an administrator, and runs `query` as a linearizable read.
    async fn read<T>(
        &self,
        principal: &Principal,
        query: impl FnOnce(&dyn MetadataView) -> Result<T>,
    ) -> Result<T> {
        principal.authorize()?;
        self.read_unchecked(query).await
    }

    /// Runs `query` as a linearizable read. The caller must check authorization itself.
    async fn read_unchecked<T>(
        &self,
        query: impl FnOnce(&dyn MetadataView) -> Result<T>,
    ) -> Result<T> {
        self.log.barrier(deadline()).await?;
        self.look(query)
    }

    /// Runs `query` on this node's local state, which may be stale. Reads fail once the request has been abandoned.
    fn look<T>(&self, query: impl FnOnce(&dyn MetadataView) -> Result<T>) -> Result<T> {
        let is_stopped = &offload::abandonment();
        log::read(&*self.log, |view| {
            Ok(query(&Stoppable { view, is_stopped }))
        })?
    }
}

/// Runs `work` on a blocking thread. Use this for reads that may scan the whole state.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let done = offload::blocking(work).await;
    done.map_err(|error| AdminError::Internal(error.to_string()))?
}

fn deadline() -> Instant {
    runtime::now() + TIMEOUT
}
