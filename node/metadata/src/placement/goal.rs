//! Stores the survival goal and the lost regions and zones. `apply` uses them to decide how many copies a push needs, so
//! they are replicated state.

use proto::resource::{LostRegions, SurvivalGoal};

use crate::command::Command;
use crate::feature_level::ZONES_LEVEL;
use crate::resource::{self, Invalid, SINGLETON};
use crate::view::{MetadataView, ViewError};

crate::plain_kind! {
    pub(crate) Goals(SurvivalGoal) = "survival-goal",
    fn summary(body: &SurvivalGoal) -> String {
        Goal::of(*body).name().to_owned()
    }
}
crate::plain_kind! {
    Lost(LostRegions) = "lost-regions",
    fn summary(body: &LostRegions) -> String {
        let zones = body.zones.iter().map(|zone| format!("zone {zone}"));
        let lost = Vec::from_iter(body.regions.iter().cloned().chain(zones));
        if lost.is_empty() { "none".to_owned() } else { lost.join(", ") }
    }
    fn feature_level(body: &LostRegions) -> u32 {
        if body.zones.is_empty() { Self::FEATURE_LEVEL } else { ZONES_LEVEL }
    }
}

/// The survival goal: the kind of failure domain whose loss the cluster should survive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// Voters and blob copies are spread over zones.
    Zone,
    /// Voters and blob copies are spread over regions first, and a push waits for a copy in a second region.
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

    /// Returns the name of the goal as it is written on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Goal::Zone => "zone",
            Goal::Region => "region",
        }
    }

    /// Returns the stored goal, or `None` in an upgraded cluster whose operator has not chosen one. Such a cluster
    /// behaves as with [`Goal::Zone`].
    pub fn load(view: &dyn MetadataView) -> Result<Option<Goal>, ViewError> {
        Ok(resource::get::<Goals>(view, SINGLETON)?.map(|stored| Goal::of(stored.body)))
    }

    /// Returns the command that sets this goal.
    pub fn command(self) -> Result<Command, Invalid> {
        resource::put::<Goals>(SINGLETON, self.body(), None)
    }

    pub(crate) fn body(self) -> SurvivalGoal {
        SurvivalGoal {
            is_region: self == Goal::Region,
        }
    }
}

/// Returns the regions that are recorded as lost, sorted by name. If the survival goal is `region`, the leader records
/// a region as lost when it cannot reach any of the region's storage nodes.
pub fn lost_regions(view: &dyn MetadataView) -> Result<Vec<String>, ViewError> {
    Ok(lost_domains(view)?.regions)
}

/// Returns the regions and zones that are recorded as lost.
pub fn lost_domains(view: &dyn MetadataView) -> Result<LostRegions, ViewError> {
    let stored = resource::get::<Lost>(view, SINGLETON)?;
    Ok(stored.map(|stored| stored.body).unwrap_or_default())
}

/// Returns the command that records these regions as lost, and clears the list of lost zones.
pub fn set_lost_regions(regions: Vec<String>) -> Result<Command, Invalid> {
    set_lost_domains(LostRegions {
        regions,
        zones: Vec::new(),
    })
}

/// Returns the command that replaces the lists of lost regions and zones.
pub fn set_lost_domains(lost: LostRegions) -> Result<Command, Invalid> {
    resource::put::<Lost>(SINGLETON, lost, None)
}
