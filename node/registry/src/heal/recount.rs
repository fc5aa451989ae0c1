//! Counting links anew, after repositories may have got another rule of placement.

use std::time::{Duration, Instant};

use metadata::command::{Command, RecountLinks};
use metadata::placement::PlacementRules;

use crate::Registry;

/// Links that one entry looks at: some milliseconds of work for each node.
const LINKS_PER_ENTRY: u32 = 1_000;

/// Pause between two entries, so that pushes find their place between them.
const PAUSE: Duration = Duration::from_millis(5);

/// After this time the rest waits for the next round.
const ROUND_TIME: Duration = Duration::from_secs(30);

impl Registry {
    /// Everything that is left to count, while this node leads.
    pub(crate) async fn recount_links(&self) {
        let until = Instant::now() + ROUND_TIME;
        while self.log.is_leader() && Instant::now() < until {
            let rules = match self.look(PlacementRules::load) {
                Ok(rules) => rules.value,
                Err(error) => {
                    tracing::warn!(error = %error, "failed to read placement rules");
                    return;
                }
            };
            if rules.recount.is_none() {
                return;
            }
            let command = Command::RecountLinks(RecountLinks {
                revision: rules.revision,
                budget: LINKS_PER_ENTRY,
            });
            if let Err(error) = self.upkeep(command).await {
                tracing::debug!(error = %error, "failed to recount links");
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
