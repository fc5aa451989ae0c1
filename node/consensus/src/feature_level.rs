//! The feature level of the cluster: it rises when every member knows more, and nothing newer is proposed before.

use std::time::Instant;

use metadata::command::{Command, RaiseFeatureLevel};
use metadata::feature_level::{FIRST_LEVEL, FLOOR, Hold, is_held_below, knows};
use metadata::log::{self, LogError};
use metadata::resource::{self, SINGLETON};
use metadata::view::ViewError;
use proto::resource::UpgradeHold;

use crate::error::{MembershipError, StartError};
use crate::facts;
use crate::node::RaftNode;

/// Refuses to go on with a state that may have what this program does not know: it would write it back without that.
pub(crate) fn check_known(known: u32, in_force: u32) -> Result<(), StartError> {
    match knows(known, in_force) {
        true => Ok(()),
        false => Err(StartError::TooOld { known, in_force }),
    }
}

impl RaftNode {
    /// Returns when `needed` is in force.
    ///
    /// # Errors
    /// [`LogError::NotInForce`]: at once when a node is too old or a hold blocks a level above [`FLOOR`], else at `deadline`.
    pub(crate) async fn wait_in_force(
        &self,
        needed: u32,
        deadline: Instant,
    ) -> Result<(), LogError> {
        if needed <= FIRST_LEVEL {
            return Ok(());
        }
        let unreadable = |error: ViewError| LogError::Fatal(error.to_string());
        let mut applied = self.watch_applied();
        loop {
            applied.borrow_and_update();
            if self.level_in_force().map_err(unreadable)? >= needed {
                return Ok(());
            }
            let nodes = facts::nodes(&*self.state).map_err(unreadable)?;
            let is_held_back = nodes.iter().any(|known| !known.profile.knows(needed))
                || (needed > FLOOR && self.is_held_below(needed).map_err(unreadable)?);
            // Else the cluster is new, or its last old node was just upgraded: the leader is about to raise the level.
            let changed = tokio::time::timeout_at(deadline.into(), applied.changed());
            if is_held_back || !matches!(changed.await, Ok(Ok(()))) {
                return Err(LogError::NotInForce { needed });
            }
        }
    }

    /// What every member knows, the cluster may use from now on. False while a member has not registered yet. Only on the
    /// leader.
    pub(crate) async fn raise_feature_level(
        &self,
        deadline: Instant,
    ) -> Result<bool, MembershipError> {
        if self.next_level()?.is_none() {
            return Ok(self.common_level()?.is_some());
        }
        let _turn = self.take_turn().await?;
        self.raise_in_turn(deadline).await
    }

    /// The same for who has the turn to change members: nobody joins meanwhile.
    pub(crate) async fn raise_in_turn(&self, deadline: Instant) -> Result<bool, MembershipError> {
        self.check_leads()?;
        if let Some(level) = self.next_level()? {
            self.lift_hold_to_floor(deadline).await?;
            let raise = Command::RaiseFeatureLevel(RaiseFeatureLevel { level });
            self.decided(raise, deadline).await?;
            if self.level_in_force()? >= level {
                tracing::info!(level, "activated a feature level that all nodes support");
            }
        }
        Ok(self.common_level()?.is_some())
    }

    /// Returns the level that the leader may activate now, if it is above the active one. [`FLOOR`] needs the support
    /// of only the registered nodes, so that an initial member that never starts does not block pushes in a new cluster.
    fn next_level(&self) -> Result<Option<u32>, ViewError> {
        let nodes = facts::nodes(&*self.state)?;
        let all_know_floor =
            !nodes.is_empty() && nodes.iter().all(|known| known.profile.knows(FLOOR));
        let common = match self.common_level()? {
            Some(level) if !self.is_held_below(level)? => Some(level),
            _ => None,
        };
        let (level, active) = (
            common.max(all_know_floor.then_some(FLOOR)),
            self.level_in_force()?,
        );
        Ok(level.filter(|level| *level > active))
    }

    /// Raises a hold that is below [`FLOOR`] to that level. Otherwise `apply` would refuse to activate it.
    async fn lift_hold_to_floor(&self, deadline: Instant) -> Result<(), MembershipError> {
        let hold = log::read(self, |view| resource::get::<Hold>(view, SINGLETON))?;
        if let Some(hold) = hold.filter(|hold| hold.body.level < FLOOR) {
            let put =
                resource::put::<Hold>(SINGLETON, UpgradeHold { level: FLOOR }, Some(hold.revision));
            self.decided(
                put.map_err(|error| MembershipError::Invalid(error.to_string()))?,
                deadline,
            )
            .await?;
            tracing::warn!(
                held = hold.body.level,
                level = FLOOR,
                "moved the upgrade hold to the lowest level that this version supports"
            );
        }
        Ok(())
    }

    fn is_held_below(&self, level: u32) -> Result<bool, ViewError> {
        log::read(self, |view| is_held_below(view, level))
    }

    /// The level in force, as far as this node has applied the log.
    pub(crate) fn level_in_force(&self) -> Result<u32, ViewError> {
        let cluster = facts::cluster(&*self.state)?;
        Ok(cluster.map_or(FIRST_LEVEL, |cluster| cluster.feature_level))
    }

    /// The newest level that every member knows, with or without a vote; `None` while one has not registered.
    fn common_level(&self) -> Result<Option<u32>, ViewError> {
        let nodes = facts::nodes(&*self.state)?;
        let level_of = |node| {
            let known = nodes.iter().find(|known| known.node == node)?;
            Some(known.profile.feature_level)
        };
        let members = self.status().members.into_iter();
        let members = members.map(|member| level_of(member.node));
        // The log looks at all that are registered: after a recovery some of them are no members any more.
        let registered = nodes.iter().map(|known| Some(known.profile.feature_level));
        // Nothing is less than any level.
        Ok(members.chain(registered).min().flatten())
    }
}
