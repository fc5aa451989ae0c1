//! Rules of placement, as `clusterctl` speaks of them.

use std::sync::Arc;

use metadata::entry::OPERATOR;
use metadata::ids::{LogIndex, NodeId, RuleId};
use metadata::pattern::RepositoryPattern;
use metadata::placement::{Acknowledgement, Goal, PlacementTerms, Topology};
use metadata::query::{PlacedCopy, PlacementStatus};
use oci::{Digest, RepositoryName};
use proto::admin as wire;
use proto::admin::placement_server::Placement;
use proto::error_code;
use registry::Registry;
use registry::placement::PlacementError;
use tonic::{Request, Response, Status};

use super::heal::state_name;
use super::status;

/// The service of this node.
pub struct PlacementFront(Arc<Registry>);

impl PlacementFront {
    /// A service over the registry of this node.
    pub fn new(registry: Arc<Registry>) -> PlacementFront {
        PlacementFront(registry)
    }
}

fn failed(error: PlacementError) -> Status {
    status::of_placement(&error)
}

fn acknowledge_name(acknowledgement: Acknowledgement) -> &'static str {
    match acknowledgement {
        Acknowledgement::Majority => "majority",
        Acknowledgement::All => "all",
        Acknowledgement::PerRegion => "per-region",
    }
}

/// A rule as it was written; the message says what is wrong with it.
pub(crate) fn rule(
    rule: wire::PlacementRule,
) -> Result<(RepositoryPattern, PlacementTerms), Status> {
    let text = &rule.repositories;
    let wrong = |what: &str| Status::invalid_argument(format!("{text:?}: {what}"));
    let pattern = RepositoryPattern::parse(text)
        .ok_or_else(|| wrong("no repository can match this pattern"))?;
    let acknowledgement = match rule.acknowledge.as_str() {
        "" | "majority" => Acknowledgement::Majority,
        "all" => Acknowledgement::All,
        "per-region" if rule.regions.is_empty() => {
            return Err(wrong("acknowledge = \"per-region\" needs regions"));
        }
        "per-region" => Acknowledgement::PerRegion,
        _ => {
            return Err(wrong(
                "acknowledge must be \"majority\", \"all\" or \"per-region\"",
            ));
        }
    };
    let mut regions = rule.regions;
    regions.sort();
    regions.dedup();
    let terms = PlacementTerms {
        regions,
        copies: rule.copies,
        acknowledgement,
    };
    Ok((pattern, terms))
}

fn rule_reply(
    (id, repositories, terms): (RuleId, &str, &PlacementTerms),
    status: &PlacementStatus,
) -> wire::PlacementRule {
    let counted = status.by_rule.get(&id).copied().unwrap_or_default();
    wire::PlacementRule {
        id: id.0,
        repositories: repositories.to_owned(),
        regions: terms.regions.clone(),
        copies: terms.copies,
        acknowledge: acknowledge_name(terms.acknowledgement).to_owned(),
        blobs: counted.held.blobs,
        bytes: counted.held.bytes,
        missing_copies: counted.missing_copies,
        misplaced_copies: counted.misplaced_copies,
    }
}

/// In order, the default last.
fn rules_reply(status: &PlacementStatus) -> Vec<wire::PlacementRule> {
    let rules = status.rules.rules.iter();
    let rules = rules.map(|rule| (rule.id, rule.repositories.as_str(), &rule.terms));
    let default = PlacementTerms::default();
    let all = rules.chain([(RuleId::DEFAULT, "*", &default)]);
    all.map(|rule| rule_reply(rule, status)).collect()
}

fn status_reply(status: &PlacementStatus, topology: &Topology) -> wire::PlacementStatusReply {
    let recounting = status.rules.recount.map(|_| {
        let reached = status.recounting.as_ref();
        reached.map(ToString::to_string).unwrap_or_default()
    });
    let places = status.places.iter().map(|place| wire::Place {
        region: place.region.clone(),
        zone: place.zone.clone(),
        nodes: place.nodes,
        blobs_only_here: place.only_here.blobs,
        bytes_only_here: place.only_here.bytes,
    });
    wire::PlacementStatusReply {
        revision: status.rules.revision.0,
        rules: rules_reply(status),
        recounting,
        places: places.collect(),
        copies: topology.copies,
        write_copies: topology.write_copies,
    }
}

fn copy_reply(copy: &PlacedCopy, topology: &Topology, digest: Option<&Digest>) -> wire::PlacedCopy {
    let node = topology.nodes.get(&copy.node).cloned().unwrap_or_default();
    wire::PlacedCopy {
        node_id: copy.node.0,
        region: node.profile.region,
        zone: node.profile.zone,
        state: state_name(node.state).to_owned(),
        allowed_by: copy.allowed_by.iter().map(|rule| rule.0).collect(),
        digest: digest.map(ToString::to_string).unwrap_or_default(),
    }
}

impl PlacementFront {
    async fn explain_blob(&self, digest: &str) -> Result<wire::BlobPlacement, Status> {
        let digest = Digest::parse(digest);
        let digest = digest.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let found = self.0.explain_blob_placement(&digest).await;
        let found = found
            .map_err(failed)?
            .ok_or_else(|| Status::not_found("no blob has this digest"))?;
        let links = found
            .placed
            .links
            .iter()
            .map(|(name, rule)| wire::PlacedLink {
                repository: name.to_string(),
                rule: rule.0,
            });
        let copies = found.placed.copies.iter();
        Ok(wire::BlobPlacement {
            size_bytes: found.placed.blob.size_bytes,
            links: links.collect(),
            copies: copies
                .map(|copy| copy_reply(copy, &found.topology, None))
                .collect(),
            makers: found.makers.iter().map(|NodeId(node)| *node).collect(),
            condemned: found.placed.blob.condemned_since.is_some(),
        })
    }

    async fn explain_repository(&self, name: &str) -> Result<wire::RepositoryPlacement, Status> {
        let name = RepositoryName::parse(name);
        let name = name.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let found = self.0.explain_repository_placement(&name).await;
        let (placed, topology) = found
            .map_err(failed)?
            .ok_or_else(|| Status::not_found("no such repository"))?;
        let rules = topology.rules.rules.iter();
        let pattern = rules.clone().find(|rule| rule.id == placed.rule);
        let pattern = pattern.map_or("*", |rule| rule.repositories.as_str());
        let terms = topology.terms(placed.rule).cloned().unwrap_or_default();
        let rule = (placed.rule, pattern, &terms);
        let outside = placed.outside.iter();
        Ok(wire::RepositoryPlacement {
            rule: Some(rule_reply(rule, &PlacementStatus::default())),
            blobs: placed.held.blobs,
            bytes: placed.held.bytes,
            missing_copies: placed.missing_copies,
            outside_copies: placed.outside_copies,
            misplaced_copies: placed.misplaced_copies,
            outside: outside
                .map(|(digest, copy)| copy_reply(copy, &topology, Some(digest)))
                .collect(),
        })
    }
}

#[tonic::async_trait]
impl Placement for PlacementFront {
    async fn status(
        &self,
        _request: Request<wire::PlacementStatusRequest>,
    ) -> Result<Response<wire::PlacementStatusReply>, Status> {
        let (status, topology) = self.0.placement_status().await.map_err(failed)?;
        Ok(Response::new(status_reply(&status, &topology)))
    }

    async fn set_rules(
        &self,
        request: Request<wire::SetPlacementRulesRequest>,
    ) -> Result<Response<wire::SetPlacementRulesReply>, Status> {
        let request = request.into_inner();
        let rules: Vec<_> = request
            .rules
            .into_iter()
            .map(rule)
            .collect::<Result<_, Status>>()?;
        let expected = LogIndex(request.expected_revision);
        let harm = self
            .0
            .harm_of_placement_rules(&rules)
            .await
            .map_err(failed)?;
        if request.dry_run {
            let status = self.0.rehearse_placement_rules(expected, rules).await;
            return Ok(Response::new(wire::SetPlacementRulesReply {
                revision: expected.0,
                rules: rules_reply(&status.map_err(failed)?),
                harm: harm.unwrap_or_default(),
            }));
        }
        if !request.yes
            && let Some(harm) = harm
        {
            let mut status =
                Status::failed_precondition(format!("nothing was changed, because {harm}"));
            let code = tonic::metadata::MetadataValue::from_static(error_code::HARM);
            status.metadata_mut().insert(error_code::KEY, code);
            return Err(status);
        }
        let set = self.0.set_placement_rules(expected, rules, OPERATOR).await;
        Ok(Response::new(wire::SetPlacementRulesReply {
            revision: set.map_err(failed)?.0,
            ..Default::default()
        }))
    }

    async fn goal(
        &self,
        request: Request<wire::GoalRequest>,
    ) -> Result<Response<wire::GoalReply>, Status> {
        let name = request.into_inner().goal;
        let wanted = [Goal::Zone, Goal::Region]
            .into_iter()
            .find(|goal| goal.name() == name);
        if wanted.is_none() && !name.is_empty() {
            return Err(Status::invalid_argument(
                "the goal must be \"zone\" or \"region\"",
            ));
        }
        let goal = self
            .0
            .survival_goal(wanted, OPERATOR)
            .await
            .map_err(failed)?;
        Ok(Response::new(wire::GoalReply {
            goal: goal.map(Goal::name).unwrap_or_default().to_owned(),
        }))
    }

    async fn explain(
        &self,
        request: Request<wire::ExplainPlacementRequest>,
    ) -> Result<Response<wire::ExplainPlacementReply>, Status> {
        let request = request.into_inner();
        let reply = match request.digest.is_empty() {
            false => wire::ExplainPlacementReply {
                blob: Some(self.explain_blob(&request.digest).await?),
                repository: None,
            },
            true => wire::ExplainPlacementReply {
                blob: None,
                repository: Some(self.explain_repository(&request.repository).await?),
            },
        };
        Ok(Response::new(reply))
    }
}
