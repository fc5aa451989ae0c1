//! The operator's calls, over gRPC with the cluster's secret.

use std::time::Duration;

use proto::admin::admin_client::AdminClient;
use proto::admin::heal_client::HealClient;
use proto::admin::health_client::HealthClient;
use proto::admin::placement_client::PlacementClient;
use proto::admin::policies_client::PoliciesClient;
use proto::admin::{
    ApplyRequest, DrainRequest, GoalRequest, HealthRequest, HealthVerdict, PlacementRule,
    PlacementStatusRequest, RemoveMemberRequest, ScrubStatusReply, ScrubStatusRequest,
    SetPlacementRulesRequest, StartScrubRequest, StatusReply, StatusRequest,
};
use tonic::Status;
use tonic::transport::Channel;
use trust::{ANY_NODE, Dialer};

use crate::plan::{REGIONS, Rule};

const TIMEOUT: Duration = Duration::from_secs(40);

/// `clusterctl` with one endpoint. Every call fails with the node's status, or as unavailable.
pub struct Operator {
    pub(crate) dialer: Dialer,
    pub(crate) address: String,
}

impl Operator {
    /// A new connection, for any administrative client.
    pub async fn channel(&self) -> Result<Channel, Status> {
        let failed =
            |error: tonic::transport::Error| Status::unavailable(trust::no_connection(&error));
        let endpoint = self
            .dialer
            .endpoint(&self.address, ANY_NODE)
            .map_err(failed)?;
        let endpoint = endpoint
            .connect_timeout(Duration::from_secs(3))
            .timeout(TIMEOUT);
        self.dialer.connect(endpoint).await.map_err(failed)
    }

    /// This node's own view.
    pub async fn status(&self) -> Result<StatusReply, Status> {
        Ok(AdminClient::new(self.channel().await?)
            .status(StatusRequest {})
            .await?
            .into_inner())
    }

    /// `clusterctl health`.
    pub async fn health(&self) -> Result<HealthVerdict, Status> {
        Ok(HealthClient::new(self.channel().await?)
            .check(HealthRequest {})
            .await?
            .into_inner())
    }

    /// Begins or cancels a drain.
    pub async fn drain(&self, node_id: u64, is_draining: bool) -> Result<(), Status> {
        let request = DrainRequest {
            node_id,
            draining: Some(is_draining),
        };
        AdminClient::new(self.channel().await?)
            .drain(request)
            .await
            .map(drop)
    }

    /// Without `--force`.
    pub async fn remove(&self, node_id: u64) -> Result<(), Status> {
        let request = RemoveMemberRequest {
            node_id,
            ..RemoveMemberRequest::default()
        };
        AdminClient::new(self.channel().await?)
            .remove_member(request)
            .await
            .map(drop)
    }

    /// Sets the survival goal.
    pub(crate) async fn set_goal(&self, goal: &str) -> Result<(), Status> {
        let request = GoalRequest {
            goal: goal.to_owned(),
        };
        PlacementClient::new(self.channel().await?)
            .goal(request)
            .await
            .map(drop)
    }

    /// Starts a scrub of this node. If one is running, another follows it.
    pub(crate) async fn start_scrub(&self) -> Result<(), Status> {
        HealClient::new(self.channel().await?)
            .start_scrub(StartScrubRequest {})
            .await
            .map(drop)
    }

    /// Returns the progress of this node's current or last scrub.
    pub(crate) async fn scrub_status(&self) -> Result<ScrubStatusReply, Status> {
        let mut client = HealClient::new(self.channel().await?);
        Ok(client
            .scrub_status(ScrubStatusRequest {})
            .await?
            .into_inner())
    }

    /// Replaces the placement rules.
    pub async fn set_rules(&self, rules: &[Rule]) -> Result<(), Status> {
        let rule = |rule: &Rule| PlacementRule {
            repositories: format!("{}/*", rule.team),
            regions: rule
                .regions
                .iter()
                .map(|region| REGIONS[*region].to_owned())
                .collect(),
            acknowledge: if rule.per_region {
                "per-region"
            } else {
                "majority"
            }
            .to_owned(),
            ..PlacementRule::default()
        };
        let mut client = PlacementClient::new(self.channel().await?);
        let request = SetPlacementRulesRequest {
            yes: true,
            expected_revision: client
                .status(PlacementStatusRequest {})
                .await?
                .get_ref()
                .revision,
            rules: rules.iter().map(rule).collect(),
            dry_run: false,
        };
        client.set_rules(request).await.map(drop)
    }

    /// `clusterctl apply` of a TOML document.
    pub async fn apply(&self, document: String) -> Result<(), Status> {
        let request = ApplyRequest {
            document,
            ..ApplyRequest::default()
        };
        PoliciesClient::new(self.channel().await?)
            .apply(request)
            .await
            .map(drop)
    }
}
