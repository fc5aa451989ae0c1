//! Autopilot's settings and per-node records, which are stored in the replicated state.

use metadata::entry::OPERATOR;
use metadata::ids::{LogIndex, NodeId};
use metadata::log::{self, MetadataLog as _};
use metadata::managed::{Managed, managed};
use metadata::query;
use metadata::resource::{self, ABSENT, Invalid, SINGLETON};
use proto::admin::ConfigureAutopilotRequest;
use proto::resource::{AutopilotSettings, ManagedNode};

use crate::{Autopilot, PRINCIPAL, Result, deadline};

const REPLACE_AFTER_MS: u64 = 600_000;
const MAX_VOTERS: u32 = 5;

metadata::plain_kind! {
    Settings(AutopilotSettings) = "autopilot",
    fn validate(_: &str, body: &AutopilotSettings) -> std::result::Result<(), Invalid> {
        if body.replace_after_ms < 1000 {
            Err(Invalid("--replace-after must be at least 1s".to_owned()))
        } else if body.max_voters < 3 || body.max_voters.is_multiple_of(2) {
            Err(Invalid("--max-voters must be odd, and at least 3".to_owned()))
        } else {
            Ok(())
        }
    }
    fn summary(body: &AutopilotSettings) -> String {
        let AutopilotSettings { enabled, replace_after_ms, max_voters, leader_region } = body;
        let (state, seconds) = (if *enabled { "on" } else { "off" }, replace_after_ms / 1000);
        format!("{state}, replace after {seconds} s, up to {max_voters} voters, leader region {leader_region:?}")
    }
}

impl Autopilot {
    pub(crate) fn settings(&self) -> Result<(AutopilotSettings, LogIndex)> {
        if let Some(stored) = log::read(&*self.raft, |view| {
            resource::get::<Settings>(view, SINGLETON)
        })? {
            return Ok((stored.body, stored.revision));
        }
        // The default limit is at least the current number of voters, so that enabling autopilot does not shrink a
        // large cluster.
        let voters: u32 = self
            .raft
            .status()
            .members
            .iter()
            .map(|member| u32::from(member.is_voter))
            .sum();
        let defaults = AutopilotSettings {
            replace_after_ms: REPLACE_AFTER_MS,
            max_voters: MAX_VOTERS.max(voters | 1),
            ..AutopilotSettings::default()
        };
        Ok((defaults, ABSENT))
    }

    /// Applies an operator's changes to the settings, and returns the new settings.
    pub async fn configure(&self, change: ConfigureAutopilotRequest) -> Result<AutopilotSettings> {
        self.raft.barrier(deadline()).await?;
        if let Some(region) = change
            .leader_region
            .as_ref()
            .filter(|region| !region.is_empty())
            && !log::read(&*self.raft, query::nodes)?
                .iter()
                .any(|node| node.profile.region == *region)
        {
            return Err(Invalid(format!("no node is in region {region:?}")).into());
        }
        let (old, revision) = self.settings()?;
        let new = AutopilotSettings {
            enabled: change.enabled,
            replace_after_ms: change.replace_after_ms.unwrap_or(old.replace_after_ms),
            max_voters: change.max_voters.unwrap_or(old.max_voters),
            leader_region: change.leader_region.unwrap_or(old.leader_region),
        };
        self.propose(
            resource::put::<Settings>(SINGLETON, new.clone(), Some(revision))?,
            OPERATOR,
        )
        .await?;
        Ok(new)
    }

    /// Enables autopilot in a new cluster, unless it has already been configured.
    pub async fn enable_by_default(&self) -> Result<()> {
        if let (defaults, ABSENT) = self.settings()? {
            let put = resource::put::<Settings>(
                SINGLETON,
                AutopilotSettings {
                    enabled: true,
                    ..defaults
                },
                Some(ABSENT),
            )?;
            // A rejection is ignored: it means that another node stored the settings first.
            self.raft.propose(put, PRINCIPAL, deadline()).await?;
        }
        Ok(())
    }

    pub(crate) async fn update(
        &self,
        node: NodeId,
        change: impl FnOnce(&mut ManagedNode),
    ) -> Result<()> {
        let (mut body, revision) = log::read(&*self.raft, |view| managed(view, node))?;
        change(&mut body);
        self.propose(
            resource::put::<Managed>(&node.to_string(), body, Some(revision))?,
            PRINCIPAL,
        )
        .await
    }
}
