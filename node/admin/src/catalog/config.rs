//! The config blobs of images and Helm charts. Clients write them, so a field of the wrong type counts as absent.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

use super::summary::platform_name;

/// Entries that are kept of a list.
const ITEMS_MAX: usize = 1000;

/// How an image runs.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ImageConfig {
    /// Such as `linux/amd64`.
    pub platform: String,
    /// As its builder wrote it.
    pub created: String,
    /// `User`.
    pub user: String,
    /// `WorkingDir`.
    pub working_dir: String,
    /// `Entrypoint`.
    pub entrypoint: Vec<String>,
    /// `Cmd`.
    pub command: Vec<String>,
    /// `Env`.
    pub environment: Vec<String>,
    /// `ExposedPorts`.
    pub ports: Vec<String>,
    /// `Volumes`.
    pub volumes: Vec<String>,
    /// `Labels`.
    pub labels: BTreeMap<String, String>,
}

/// A chart's `Chart.yaml`.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Chart {
    /// `name`.
    pub name: String,
    /// `version`.
    pub version: String,
    /// `appVersion`.
    pub app_version: String,
    /// `description`.
    pub description: String,
    /// `kubeVersion`.
    pub kube_version: String,
    /// `home`.
    pub home: String,
    /// `keywords`.
    pub keywords: Vec<String>,
    /// Their names.
    pub maintainers: Vec<String>,
    /// Each as its name and version.
    pub dependencies: Vec<String>,
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten().take(ITEMS_MAX)
}

fn entries(value: &Value) -> impl Iterator<Item = (String, String)> {
    value
        .as_object()
        .into_iter()
        .flatten()
        .take(ITEMS_MAX)
        .map(|(key, value)| (key.clone(), text(value)))
}

impl ImageConfig {
    pub(super) fn of(json: &Value) -> ImageConfig {
        let run = &json["config"];
        let texts = |key: &str| items(&run[key]).map(text).collect();
        let keys = |key: &str| entries(&run[key]).map(|(key, _)| key).collect();
        ImageConfig {
            platform: platform_name(
                &text(&json["os"]),
                &text(&json["architecture"]),
                json["variant"].as_str(),
            ),
            created: text(&json["created"]),
            user: text(&run["User"]),
            working_dir: text(&run["WorkingDir"]),
            entrypoint: texts("Entrypoint"),
            command: texts("Cmd"),
            environment: texts("Env"),
            ports: keys("ExposedPorts"),
            volumes: keys("Volumes"),
            labels: entries(&run["Labels"]).collect(),
        }
    }
}

/// The build step of each layer.
pub(super) fn steps(json: &Value) -> impl Iterator<Item = String> {
    items(&json["history"])
        .filter(|step| step["empty_layer"] != true)
        .map(|step| text(&step["created_by"]))
}

impl Chart {
    pub(super) fn of(json: &Value) -> Chart {
        Chart {
            name: text(&json["name"]),
            version: text(&json["version"]),
            app_version: text(&json["appVersion"]),
            description: text(&json["description"]),
            kube_version: text(&json["kubeVersion"]),
            home: text(&json["home"]),
            keywords: items(&json["keywords"]).map(text).collect(),
            maintainers: items(&json["maintainers"])
                .map(|one| text(&one["name"]))
                .collect(),
            dependencies: items(&json["dependencies"])
                .map(|one| format!("{} {}", text(&one["name"]), text(&one["version"])))
                .collect(),
        }
    }
}
