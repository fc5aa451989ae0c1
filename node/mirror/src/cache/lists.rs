//! Tags and referrers, which only the upstream knows in full.

use std::time::Duration;

use oci::{Descriptor, Digest, Tag};

use super::{Cache, Target};
use crate::Result;
use crate::store::Source as _;

/// After this long a client is better served with what is cached.
const TIMEOUT: Duration = Duration::from_secs(20);

/// `None` while the upstream is down or limits us.
async fn unless_down<T>(list: impl Future<Output = Result<T>>) -> Result<Option<T>> {
    match tokio::time::timeout(TIMEOUT, list).await {
        Ok(Err(error)) if !error.is_retryable() => Err(error),
        outcome => Ok(outcome.ok().and_then(Result::ok)),
    }
}

impl Cache {
    /// The upstream's tags, sorted. `None`: list the cached ones.
    pub async fn tags(&self, target: &Target) -> Result<Option<Vec<Tag>>> {
        let mut tags = unless_down(self.remote(&target.upstream)?.tags(&target.remote)).await?;
        tags.iter_mut().for_each(|tags| tags.sort());
        Ok(tags)
    }

    /// The upstream's referrers. `None`: list the cached ones.
    pub async fn referrers(
        &self,
        target: &Target,
        subject: &Digest,
    ) -> Result<Option<Vec<Descriptor>>> {
        unless_down(
            self.remote(&target.upstream)?
                .referrer_descriptors(&target.remote, subject),
        )
        .await
    }
}
