//! Webhooks that are defined in the configuration file.

use admin::WEBHOOK_PREFIX;
use proto::admin::AddWebhookRequest;
use serde::{Deserialize, Serialize};

use super::error::{ConfigError, invalid};
use super::values::Secret;

/// The `[notifications]` section of the configuration.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct NotificationsSection {
    /// The webhooks that the cluster sets up.
    pub endpoints: Vec<Endpoint>,
}

/// One entry of `notifications.endpoints`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Endpoint {
    /// The endpoint's name. The resulting webhook is called `config-NAME`.
    pub name: String,
    /// The URL to which events are posted.
    pub url: Secret,
    /// HTTP headers to send with each request, each as `Name: value`.
    pub headers: Vec<Secret>,
    /// Patterns for the event actions to send, such as `tag.*`. An empty list selects the default actions.
    pub actions: Vec<String>,
}

impl NotificationsSection {
    /// Returns the endpoints as TOML with their secrets, or `None` if there are none.
    pub(super) fn revealed(&self) -> Option<toml::Value> {
        let revealed = self.endpoints.iter().map(|endpoint| {
            let (name, url, actions) =
                (&*endpoint.name, &*endpoint.url.0, endpoint.actions.clone());
            let headers = Vec::from_iter(endpoint.headers.iter().map(|header| &*header.0));
            toml::toml! { name = name
            url = url
            headers = headers
            actions = actions }
        });
        (!self.endpoints.is_empty()).then(|| Vec::from_iter(revealed).into())
    }

    /// Validates the endpoints, and returns a request to add a webhook for each of them.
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
                    format!("two endpoints are named {:?}", endpoint.name),
                );
            }
            requests.push(request);
        }
        Ok(requests)
    }
}
