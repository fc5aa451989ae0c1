//! Rules of placement, as an operator sets them and proves what they do.

use std::time::Duration;

use metadata::apply::{MAX_RECOUNT_BUDGET, apply};
use metadata::changes::Overlay;
use metadata::command::{Command, RecountLinks, SetPlacementRules};
use metadata::connectivity::Connectivity;
use metadata::entry::Entry;
use metadata::ids::{LogIndex, NodeId, Timestamp};
use metadata::log::{self, LogError};
use metadata::pattern::RepositoryPattern;
use metadata::placement::{Goal, PlacementRule, PlacementRules, PlacementTerms, Topology};
use metadata::query::{self, PlacedBlob, PlacedRepository, PlacementStatus};
use metadata::response::{Rejection, Response};
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName};
use replication::placement;
use storage::blob::BlobHealth;

use crate::Registry;

/// How long a command waits for the log.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Repositories told of that link a blob.
const LINKS: usize = 100;

/// Blobs of a repository looked at in one view.
const PAGE_BLOBS: usize = 1_000;

/// Links that a rehearsal counts anew. It holds in memory what they change.
const REHEARSED_LINKS: u32 = 100_000;

/// Why the rules were not set, or could not be explained.
#[derive(Debug, thiserror::Error)]
pub enum PlacementError {
    /// No push could ever satisfy a rule.
    #[error("{repositories}: {why}")]
    Unsatisfiable {
        /// The pattern of the rule.
        repositories: String,
        /// What is in the way.
        why: String,
    },
    /// There are more links than a rehearsal counts.
    #[error("the cluster has too many blobs for a dry run")]
    TooLarge,
    /// The log refused.
    #[error("{0}")]
    Refused(Rejection),
    /// The log gave no answer.
    #[error("the cluster is unavailable: {0}")]
    Unavailable(#[from] LogError),
    /// The state could not be read.
    #[error(transparent)]
    Unreadable(#[from] ViewError),
}

type Result<T> = std::result::Result<T, PlacementError>;

/// Where a blob is, and what becomes of that.
#[derive(Clone, Debug)]
pub struct ExplainedBlob {
    /// Where it is, and by whose right.
    pub placed: PlacedBlob,
    /// The nodes that make the copies that are missing.
    pub makers: Vec<NodeId>,
    /// The rules and nodes that say so.
    pub topology: Topology,
}

impl Registry {
    /// The rules, and how they are fulfilled.
    ///
    /// # Errors
    /// [`PlacementError`].
    pub async fn placement_status(&self) -> Result<(PlacementStatus, Topology)> {
        self.placement_barrier().await?;
        let look =
            |view: &dyn MetadataView| Ok((query::placement_status(view)?, Topology::load(view)?));
        Ok(log::read(&*self.log, look)?)
    }

    /// Describes the harm of replacing the rules with `new`: content would leave its regions, or no rule would be left.
    ///
    /// # Errors
    /// [`PlacementError`].
    pub async fn harm_of_placement_rules(
        &self,
        new: &[(RepositoryPattern, PlacementTerms)],
    ) -> Result<Option<String>> {
        self.placement_barrier().await?;
        let old = log::read(&*self.log, PlacementRules::load)?.rules;
        if let Some(rule) = loosened(&old, new) {
            return Ok(Some(format!(
                "the new rules let the blobs of repositories that match {} leave {}",
                rule.repositories.as_str(),
                rule.terms.regions.join(", ")
            )));
        }
        let is_emptied = new.is_empty() && !old.is_empty();
        Ok(is_emptied
            .then(|| "the file has no rules, so every placement rule would be removed".to_owned()))
    }

    /// Replaces all rules, when they are still those of `expected`. Returns the new revision.
    ///
    /// # Errors
    /// [`PlacementError`]; nothing was changed then.
    pub async fn set_placement_rules(
        &self,
        expected: LogIndex,
        rules: Vec<(RepositoryPattern, PlacementTerms)>,
        subject: &str,
    ) -> Result<LogIndex> {
        self.placement_barrier().await?;
        self.check_rules(&rules)?;
        let command = Command::SetPlacementRules(SetPlacementRules {
            expected_revision: expected,
            rules,
        });
        let deadline = runtime::now() + PROPOSAL_TIMEOUT;
        let outcome = self.log.propose(command, subject, deadline).await?;
        match outcome.response {
            Response::Rejected(rejection) => Err(PlacementError::Refused(rejection)),
            _ => Ok(outcome.index),
        }
    }

    /// The survival goal, after setting it to `wanted` if that is given.
    ///
    /// # Errors
    /// [`PlacementError`].
    pub async fn survival_goal(&self, wanted: Option<Goal>, subject: &str) -> Result<Option<Goal>> {
        if let Some(goal) = wanted {
            let command = goal
                .command()
                .map_err(|_| PlacementError::Refused(Rejection::OutOfBounds))?;
            let outcome = self
                .log
                .propose(command, subject, runtime::now() + PROPOSAL_TIMEOUT)
                .await?;
            if let Response::Rejected(rejection) = outcome.response {
                return Err(PlacementError::Refused(rejection));
            }
        }
        self.placement_barrier().await?;
        Ok(log::read(&*self.log, Goal::load)?)
    }

    /// The links among the voters and spares, as this node has heard.
    pub fn connectivity(&self) -> Connectivity {
        self.replication.connectivity()
    }

    /// Whether a member is this node, or responds to it.
    pub fn reaches(&self, node: NodeId) -> bool {
        node == self.log.node_id() || self.peers.is_heard(node)
    }

    /// Whether a member is this node, needs no pings from it, or has responded to them for the last seconds.
    pub fn responds(&self, node: NodeId) -> bool {
        node == self.log.node_id()
            || !self.peers.is_pinged(node)
            || self
                .peers
                .contact(node)
                .is_some_and(|contact| contact.is_steady())
    }

    /// The members to which this node's link passes pings but no data.
    pub fn blocked_peers(&self) -> Result<Vec<NodeId>> {
        let nodes = log::read(&*self.log, query::nodes)?.into_iter();
        let is_blocked = |node: &NodeId| {
            self.peers
                .contact(*node)
                .is_some_and(|contact| contact.is_blocked())
        };
        Ok(nodes.map(|known| known.node).filter(is_blocked).collect())
    }

    /// The nodes whose disks take no copies, as this node has heard.
    pub async fn unwritable(&self) -> Vec<NodeId> {
        let mut nodes = self.peers.reachable();
        nodes.retain(|node| self.peers.refuses_copies(*node) || self.peers.is_full(*node));
        let is_healthy = self.blobs.stalled_directory().is_none()
            && matches!(self.blobs.health().await, Ok(BlobHealth::Healthy));
        nodes.extend((!is_healthy).then(|| self.log.node_id()));
        nodes
    }

    /// Whether this node is configured with a bucket.
    pub fn has_bucket(&self) -> bool {
        self.replication.objects().is_some()
    }

    fn check_rules(&self, rules: &[(RepositoryPattern, PlacementTerms)]) -> Result<()> {
        let topology = log::read(&*self.log, Topology::load)?;
        for (pattern, terms) in rules {
            if let Some(why) = topology.obstacle(terms) {
                let repositories = pattern.as_str().to_owned();
                return Err(PlacementError::Unsatisfiable { repositories, why });
            }
        }
        Ok(())
    }

    /// How rules would be fulfilled before any copy is made or dropped.
    ///
    /// # Errors
    /// [`PlacementError`].
    pub async fn rehearse_placement_rules(
        &self,
        expected: LogIndex,
        rules: Vec<(RepositoryPattern, PlacementTerms)>,
    ) -> Result<PlacementStatus> {
        self.placement_barrier().await?;
        self.check_rules(&rules)?;
        let command = SetPlacementRules {
            expected_revision: expected,
            rules,
        };
        let log = self.log.clone();
        let look = move |view: &dyn MetadataView| Ok(rehearse(view, &command));
        let rehearsal = runtime::blocking(move || log::read(&*log, look));
        rehearsal.await.map_err(|_| LogError::ShuttingDown)??
    }

    /// Where a blob is, by whose right, and who makes what is missing; `None` when there is no such blob.
    ///
    /// # Errors
    /// [`PlacementError`].
    pub async fn explain_blob_placement(&self, digest: &Digest) -> Result<Option<ExplainedBlob>> {
        self.placement_barrier().await?;
        let look = |view: &dyn MetadataView| {
            let topology = Topology::load(view)?;
            Ok((
                query::placed_blob(view, &topology, digest, LINKS)?,
                topology,
            ))
        };
        let (placed, topology) = log::read(&*self.log, look)?;
        Ok(placed.map(|placed| {
            let order = placement::order(&digest.to_key(), &topology, &topology.up());
            let (rules, holders) = (placed.blob.rule_ids(), &placed.blob.holders);
            ExplainedBlob {
                makers: topology.choose(&rules, holders, &order),
                placed,
                topology,
            }
        }))
    }

    /// Where all blobs of a repository are; `None` when there is no such repository.
    ///
    /// # Errors
    /// [`PlacementError`].
    pub async fn explain_repository_placement(
        &self,
        name: &RepositoryName,
    ) -> Result<Option<(PlacedRepository, Topology)>> {
        self.placement_barrier().await?;
        if !log::read(&*self.log, |view| query::repository_exists(view, name))? {
            return Ok(None);
        }
        let mut placed = PlacedRepository::default();
        while log::read(&*self.log, |view| placed.look_on(view, name, PAGE_BLOBS))? {
            tokio::task::yield_now().await;
        }
        Ok(Some((placed, log::read(&*self.log, Topology::load)?)))
    }

    async fn placement_barrier(&self) -> Result<()> {
        let deadline = runtime::now() + PROPOSAL_TIMEOUT;
        Ok(self.log.barrier(deadline).await.map(drop)?)
    }
}

/// Does what the log would do, and forgets it.
fn rehearse(view: &dyn MetadataView, command: &SetPlacementRules) -> Result<PlacementStatus> {
    let mut overlay = Overlay::new(view);
    let at = LogIndex(view.applied().0 + 1);
    let mut run = |command: Command| {
        let entry = Entry {
            proposed_at: Timestamp(0),
            subject: String::new(),
            request: None,
            command,
        };
        match apply(&mut overlay, at, &entry) {
            Ok(Response::Rejected(rejection)) => Err(PlacementError::Refused(rejection)),
            Ok(_) => Ok(PlacementRules::load(&overlay)?.recount.is_none()),
            Err(error) => Err(ViewError(Box::new(error)).into()),
        }
    };
    let mut is_done = run(Command::SetPlacementRules(command.clone()))?;
    for _ in 0..REHEARSED_LINKS / MAX_RECOUNT_BUDGET {
        if !is_done {
            is_done = run(Command::RecountLinks(RecountLinks {
                revision: at,
                budget: MAX_RECOUNT_BUDGET,
            }))?;
        }
    }
    match is_done {
        true => Ok(query::placement_status(&overlay)?),
        false => Err(PlacementError::TooLarge),
    }
}

/// Returns the first `old` rule whose repositories could store blobs outside its regions under the `new` rules.
///
/// This compares patterns rather than names, because a rule also confines the repositories that are pushed later.
fn loosened<'a>(
    old: &'a [PlacementRule],
    new: &[(RepositoryPattern, PlacementTerms)],
) -> Option<&'a PlacementRule> {
    let is_loosened = |rule: &PlacementRule, earlier: &[PlacementRule]| {
        // The first matching rule wins. If an earlier rule matches every name in `pattern`, `rule` never confined them.
        let is_excepted =
            |pattern: &str| earlier.iter().any(|one| one.repositories.contains(pattern));
        let own = rule.repositories.as_str();
        if rule.terms.regions.is_empty() || is_excepted(own) {
            return false;
        }
        for (pattern, terms) in new {
            if pattern.overlaps(own) && !rule.terms.covers(terms) && !is_excepted(pattern.as_str())
            {
                return true;
            } else if pattern.contains(own) {
                return false;
            }
        }
        true
    };
    let mut rules = old.iter().enumerate();
    rules.find_map(|(position, rule)| is_loosened(rule, &old[..position]).then_some(rule))
}

#[cfg(test)]
mod tests {
    use metadata::ids::RuleId;

    use super::*;

    /// Parses rules such as `a/*=eu,us`. A rule without regions allows every region.
    fn rules(text: &str) -> Vec<(RepositoryPattern, PlacementTerms)> {
        let rule = |word: &str| {
            let (pattern, regions) = word.split_once('=').unwrap();
            let terms = PlacementTerms {
                regions: regions.split_terminator(',').map(str::to_owned).collect(),
                ..PlacementTerms::default()
            };
            (RepositoryPattern::parse(pattern).unwrap(), terms)
        };
        text.split_whitespace().map(rule).collect()
    }

    #[test]
    fn a_rule_is_loosened_if_any_name_that_it_confines_may_leave() {
        for (old, new, expected) in [
            ("a/*=eu", "a/*=eu", None),
            ("a/*=eu,us", "a*=eu", None),
            ("a/*=eu", "b/*=us a/*=eu *=", None),
            ("a/pub*= a/*=eu", "a/pub*= a/*=eu", None),
            ("a/pub*= a/*=eu", "a/*=eu", None),
            ("*= a/*=eu", "", None),
            ("a/*=", "", None),
            ("a/*=eu", "a/app=eu", Some("a/*")),
            ("a/*=eu", "a/*=eu,us", Some("a/*")),
            ("a/*=eu", "*/pub= a/*=eu", Some("a/*")),
            ("a/*=eu b/*=eu", "a/*=eu", Some("b/*")),
            ("a/x*=us a/*=eu", "a/*=eu", Some("a/x*")),
        ] {
            let stored =
                Vec::from_iter(
                    rules(old)
                        .into_iter()
                        .map(|(repositories, terms)| PlacementRule {
                            id: RuleId(1),
                            repositories,
                            terms,
                        }),
                );
            let found = loosened(&stored, &rules(new)).map(|rule| rule.repositories.as_str());
            assert_eq!(found, expected, "{old} to {new}");
        }
    }
}
