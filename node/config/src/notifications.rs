//! `[notifications]`

use proto::admin::AddWebhookRequest;
use serde::{Deserialize, Serialize};

use super::check::{ConfigError, invalid};
use super::values::Secret;

/// Sets the webhooks of the configuration apart from those that somebody added.
pub const WEBHOOK_PREFIX: &str = "config-";

/// `[notifications]`
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct NotificationsSection {
    /// Webhooks that the node sets up when it starts.
    pub endpoints: Vec<Endpoint>,
}

/// One entry of `notifications.endpoints`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Endpoint {
    /// The webhook is named `config-NAME`.
    pub name: String,
    /// Where events are posted.
    pub url: Secret,
    /// `Name: value`.
    pub headers: Vec<Secret>,
    /// Patterns; empty: the default ones.
    pub actions: Vec<String>,
}

impl NotificationsSection {
    /// A webhook for each endpoint.
    pub fn webhooks(&self) -> Result<Vec<AddWebhookRequest>, ConfigError> {
        let mut requests: Vec<AddWebhookRequest> = Vec::new();
        for endpoint in &self.endpoints {
            let request = AddWebhookRequest {
                name: format!("{WEBHOOK_PREFIX}{}", endpoint.name.to_lowercase()),
                url: endpoint.url.0.clone(),
                headers: endpoint
                    .headers
                    .iter()
                    .map(|header| header.0.clone())
                    .collect(),
                actions: endpoint.actions.clone(),
                replace: true,
                ..AddWebhookRequest::default()
            };
            let checked = webhook::definition(&request).and_then(|body| {
                <webhook::Webhooks as metadata::resource::Kind>::validate(&request.name, &body)
            });
            if let Err(error) =
                checked.and_then(|()| webhook::new_secret(&request.url, &request.headers))
            {
                return invalid(
                    "notifications",
                    "endpoints",
                    format!("{}: {error}", endpoint.name),
                );
            } else if requests.iter().any(|other| other.name == request.name) {
                return invalid(
                    "notifications",
                    "endpoints",
                    format!("two are named {:?}", endpoint.name),
                );
            }
            requests.push(request);
        }
        Ok(requests)
    }
}
