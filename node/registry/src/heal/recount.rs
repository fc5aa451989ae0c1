//! Counting links anew, after repositories may have got another rule of placement.

use std::time::Duration;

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
    pub(crate) async fn recount_links(&self) -> crate::Result<()> {
        let until = runtime::now() + ROUND_TIME;
        while self.log.is_leader() && runtime::now() < until {
            let rules = self.look(PlacementRules::load)?.value;
            if rules.recount.is_none() {
                break;
            }
            let command = Command::RecountLinks(RecountLinks {
                revision: rules.revision,
                budget: LINKS_PER_ENTRY,
            });
            self.upkeep(command).await?;
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    }
}
