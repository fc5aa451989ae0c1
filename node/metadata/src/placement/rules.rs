//! The list of rules that says where the blobs of which repositories have copies.

use std::collections::BTreeSet;

use oci::{Digest, RepositoryName};

use crate::ids::{LogIndex, RepositoryId, RuleId};
use crate::key::{self, Table};
use crate::pattern::RepositoryPattern;
use crate::profile::MAX_PLACE_BYTES;
use crate::scan;
use crate::view::{MetadataView, ViewError};

/// Most rules in force at once.
pub const MAX_PLACEMENT_RULES: usize = 100;

/// Most regions of one rule.
pub const MAX_REGIONS: usize = 16;

/// Which copies must be durable before a push is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Acknowledgement {
    /// W.
    #[default]
    Majority,
    /// All that the rule asks for.
    All,
    /// W, and one in each region that the rule names.
    PerRegion,
}

/// What a rule asks for. The default is what holds without one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementTerms {
    /// The only regions where copies may be, ascending; empty: anywhere.
    pub regions: Vec<String>,
    /// How many copies a blob converges to; 0: R.
    pub copies: u32,
    /// How many of them a push waits for.
    pub acknowledgement: Acknowledgement,
}

impl PlacementTerms {
    /// Whether copies may be in the region.
    pub fn has(&self, region: &str) -> bool {
        self.regions.is_empty() || self.regions.iter().any(|named| named == region)
    }

    /// Whether copies may be wherever the others allow them.
    pub fn covers(&self, others: &PlacementTerms) -> bool {
        let is_anywhere = self.regions.is_empty();
        let mut regions = others.regions.iter();
        is_anywhere || (!others.regions.is_empty() && regions.all(|region| self.has(region)))
    }

    /// Names are short, few and in order, and "per region" names some.
    fn is_sound(&self) -> bool {
        let is_name = |region: &String| (1..=MAX_PLACE_BYTES).contains(&region.len());
        self.regions.len() <= MAX_REGIONS
            && self.regions.iter().all(is_name)
            && self.regions.is_sorted_by(|a, b| a < b)
            && (self.acknowledgement != Acknowledgement::PerRegion || !self.regions.is_empty())
    }
}

/// Terms, and the repositories for which they hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementRule {
    /// Its number. It stays when the terms change, so that no blob is touched then.
    pub id: RuleId,
    /// Whose blobs.
    pub repositories: RepositoryPattern,
    /// What holds for them.
    pub terms: PlacementTerms,
}

/// The rules in force, and those that some blobs are still counted under.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementRules {
    /// The entry that set them; 0 before the first.
    pub revision: LogIndex,
    /// The first that matches a repository is its rule.
    pub rules: Vec<PlacementRule>,
    /// Taken out of the list. They hold for a blob until its links are counted anew.
    pub retired: Vec<PlacementRule>,
    /// The highest number ever given. None is given twice.
    pub last_id: RuleId,
    /// Set while links are being counted anew, because repositories may have got another rule.
    pub recount: Option<Recount>,
}

/// How far links were counted anew.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Recount {
    /// The last one; `None` before the first.
    pub after: Option<(RepositoryId, Digest)>,
}

impl PlacementRules {
    /// As the view shows them.
    ///
    /// # Errors
    /// [`ViewError`].
    pub fn load(view: &dyn MetadataView) -> Result<PlacementRules, ViewError> {
        let stored = scan::load(view, &key::single(Table::PlacementRules))?;
        Ok(stored.unwrap_or_default())
    }

    /// The rule of a repository.
    pub fn rule_of(&self, repository: &RepositoryName) -> RuleId {
        let mut rules = self.rules.iter();
        let rule = rules.find(|rule| rule.repositories.matches(repository));
        rule.map_or(RuleId::DEFAULT, |rule| rule.id)
    }

    /// What a rule with a number of its own asks for.
    pub fn terms(&self, rule: RuleId) -> Option<&PlacementTerms> {
        let mut known = self.rules.iter().chain(&self.retired);
        known.find(|known| known.id == rule).map(|rule| &rule.terms)
    }

    /// The list that `list` makes of this one at `at`; `None` when it cannot be meant. A pattern that was there keeps its
    /// number, and with it all its blobs.
    pub(crate) fn replaced(
        &self,
        at: LogIndex,
        list: &[(RepositoryPattern, PlacementTerms)],
    ) -> Option<PlacementRules> {
        let patterns: BTreeSet<&str> = list.iter().map(|(pattern, _)| pattern.as_str()).collect();
        let is_sound = list.iter().all(|(_, terms)| terms.is_sound());
        if list.len() > MAX_PLACEMENT_RULES || patterns.len() < list.len() || !is_sound {
            return None;
        }
        let mut last_id = self.last_id;
        let known = || self.rules.iter().chain(&self.retired);
        let mut rules = Vec::new();
        for (repositories, terms) in list {
            let same = known().find(|rule| rule.repositories == *repositories);
            let id = same.map(|rule| rule.id).unwrap_or_else(|| {
                last_id.0 += 1;
                last_id
            });
            rules.push(PlacementRule {
                id,
                repositories: repositories.clone(),
                terms: terms.clone(),
            });
        }
        let is_gone = |old: &&PlacementRule| rules.iter().all(|rule| rule.id != old.id);
        let retired: Vec<PlacementRule> = known().filter(is_gone).cloned().collect();
        if retired.len() > MAX_PLACEMENT_RULES {
            return None;
        }
        let ids = |rules: &[PlacementRule]| rules.iter().map(|rule| rule.id).collect::<Vec<_>>();
        let recount = match ids(&rules) == ids(&self.rules) {
            true => self.recount,
            false => Some(Recount::default()),
        };
        Some(PlacementRules {
            revision: at,
            rules,
            retired,
            last_id,
            recount,
        })
    }
}
