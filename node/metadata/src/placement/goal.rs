//! The survival goal and the lost regions. `apply` counts copies by both, so both are replicated state.

use proto::resource::{LostRegions, SurvivalGoal};

use crate::command::Command;
use crate::feature_level::SURVIVAL_LEVEL;
use crate::resource::{self, Invalid, SINGLETON};
use crate::view::{MetadataView, ViewError};

crate::plain_kind! {
    pub(crate) Goals(SurvivalGoal) = "survival-goal",
    const FEATURE_LEVEL: u32 = SURVIVAL_LEVEL;
    fn summary(body: &SurvivalGoal) -> String {
        Goal::of(*body).name().to_owned()
    }
}
crate::plain_kind! {
    Lost(LostRegions) = "lost-regions",
    const FEATURE_LEVEL: u32 = SURVIVAL_LEVEL;
    fn summary(body: &LostRegions) -> String {
        if body.regions.is_empty() { "none".to_owned() } else { body.regions.join(", ") }
    }
}

/// The failure domain whose loss the cluster is to survive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// Votes and copies spread over zones.
    Zone,
    /// They spread over regions first, and a push waits for a second region.
    Region,
}

impl Goal {
    fn of(body: SurvivalGoal) -> Goal {
        if body.is_region {
            Goal::Region
        } else {
            Goal::Zone
        }
    }

    /// As operators type it.
    pub fn name(self) -> &'static str {
        match self {
            Goal::Zone => "zone",
            Goal::Region => "region",
        }
    }

    /// `None` in an upgraded cluster whose operator has not chosen. It behaves like [`Goal::Zone`].
    pub fn load(view: &dyn MetadataView) -> Result<Option<Goal>, ViewError> {
        Ok(resource::get::<Goals>(view, SINGLETON)?.map(|stored| Goal::of(stored.body)))
    }

    /// The command that chooses it.
    pub fn command(self) -> Result<Command, Invalid> {
        resource::put::<Goals>(SINGLETON, self.body(), None)
    }

    pub(crate) fn body(self) -> SurvivalGoal {
        SurvivalGoal {
            is_region: self == Goal::Region,
        }
    }
}

/// The regions of which the leader reaches no holder, ascending.
pub fn lost_regions(view: &dyn MetadataView) -> Result<Vec<String>, ViewError> {
    let stored = resource::get::<Lost>(view, SINGLETON)?;
    Ok(stored.map(|stored| stored.body.regions).unwrap_or_default())
}

/// The command that replaces them.
pub fn set_lost_regions(regions: Vec<String>) -> Result<Command, Invalid> {
    resource::put::<Lost>(SINGLETON, LostRegions { regions }, None)
}
