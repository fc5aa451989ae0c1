//! Formats events as request bodies, as Docker registry notifications, CloudEvents 1.0 in structured mode or Slack messages.

use std::time::{Duration, UNIX_EPOCH};

use metadata::event::{self, Event};
use metadata::query;
use metadata::resource::Invalid;
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, MediaType, RepositoryName};
use serde_json::{Value, json};

use crate::slack;

const DOCKER_TYPE: &str = "application/vnd.docker.distribution.events.v1+json";
/// The end of the year 9999, which is the latest time that RFC 3339 can represent.
const LATEST_MS: u64 = 253_402_300_799_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Docker,
    CloudEvents,
    Slack,
}

/// One webhook request, ready to be signed and sent.
pub(crate) struct Message {
    /// The message ID. It stays the same across retries, so that receivers can detect duplicates.
    pub(crate) id: String,
    pub(crate) content_type: &'static str,
    pub(crate) body: String,
    /// The sequence number of the event in this message.
    pub(crate) sequence: u64,
}

/// The identity of the cluster that sends the events.
pub(crate) struct Source<'s> {
    pub(crate) cluster_id: &'s str,
    /// Scheme and host of the registry.
    pub(crate) origin: &'s str,
}

impl Format {
    pub(crate) fn parse(text: &str) -> Result<Format, Invalid> {
        match text.to_lowercase().as_str() {
            "" | "docker" => Ok(Format::Docker),
            "cloudevents" => Ok(Format::CloudEvents),
            "slack" => Ok(Format::Slack),
            _ => Err(Invalid(format!(
                "unknown format {text:?}: use docker, cloudevents or slack"
            ))),
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Format::Docker => "docker",
            Format::CloudEvents => "cloudevents",
            Format::Slack => "slack",
        }
    }

    /// Returns true if this format can represent the event. Docker's format only supports repository events, not
    /// administrative ones.
    pub(crate) fn can_express(self, event: &Event) -> bool {
        self != Format::Docker || event::repository(event).is_some()
    }

    /// Builds the request for one event. Like Docker's registry, it does not batch events, because many receivers only
    /// read the first event of a request.
    pub(crate) fn message(
        self,
        view: &dyn MetadataView,
        source: &Source<'_>,
        event: &Event,
    ) -> Result<Message, ViewError> {
        let id = format!("{}-{}", source.cluster_id, event.sequence);
        self.message_with_id(view, source, event, id)
    }

    pub(crate) fn message_with_id(
        self,
        view: &dyn MetadataView,
        source: &Source<'_>,
        event: &Event,
        id: String,
    ) -> Result<Message, ViewError> {
        let time = UNIX_EPOCH + Duration::from_millis(event.unix_ms.min(LATEST_MS));
        let time = humantime::format_rfc3339_millis(time).to_string();
        let (content_type, body) = match (self, event::repository(event)) {
            (Format::Docker, Some(repository)) => {
                let target = target(view, source, event, &repository)?;
                (DOCKER_TYPE, docker(source, event, &id, &time, &target))
            }
            // Only a test delivery has no repository. Send an empty event list, so that the test cannot trigger a
            // deployment.
            (Format::Docker, None) => (DOCKER_TYPE, json!({ "events": [] })),
            (Format::CloudEvents, _) => (
                "application/cloudevents+json",
                cloud_event(source, event, &id, &time),
            ),
            (Format::Slack, _) => ("application/json", slack::message(event)),
        };
        Ok(Message {
            id,
            content_type,
            body: body.to_string(),
            sequence: event.sequence,
        })
    }
}

fn cloud_event(source: &Source<'_>, event: &Event, id: &str, time: &str) -> Value {
    let mut body = json!({
        "specversion": "1.0",
        "id": id,
        "source": format!("urn:argosy:{}", source.cluster_id),
        "type": format!("argosy.{}", event.action),
        "time": time,
        "datacontenttype": "application/json",
        "data": event,
    });
    // CloudEvents does not allow an empty `subject`.
    if !event.target.is_empty() {
        body["subject"] = event.target.as_str().into();
    }
    body
}

fn docker_action(event: &Event) -> &'static str {
    match event.action.split_once('.') {
        Some((_, "delete" | "collect")) => "delete",
        Some((_, "mount")) => "mount",
        _ => "push",
    }
}

/// Builds a Docker notification envelope, with one entry for each tag of the event.
fn docker(source: &Source<'_>, event: &Event, id: &str, time: &str, target: &Value) -> Value {
    let host = source
        .origin
        .split_once("://")
        .map_or(source.origin, |(_, host)| host);
    let name = event
        .principal
        .strip_prefix("user:")
        .unwrap_or(&event.principal);
    // Omit the tags of a deleted manifest. Receivers treat a delete event with a `tag` field as the deletion of only
    // that tag.
    let tags = if event.action == "manifest.delete" {
        &[]
    } else {
        &event.tags[..]
    };
    let entry = |index: usize| {
        let mut target = target.clone();
        if let Some(tag) = tags.get(index) {
            target["tag"] = tag.as_str().into();
        }
        json!({
            "id": format!("{id}-{index}"),
            "timestamp": time,
            "action": docker_action(event),
            "target": target,
            "request": { "id": id, "host": if event.host.is_empty() { host } else { &event.host } },
            "actor": if name.is_empty() { json!({}) } else { json!({ "name": name }) },
            "source": { "addr": host, "instanceID": source.cluster_id },
        })
    };
    json!({ "events": Vec::from_iter((0..tags.len().max(1)).map(entry)) })
}

/// Builds the `target` object of a Docker notification. The media type and size are read from the current state, and
/// are omitted if the content has already been garbage collected.
fn target(
    view: &dyn MetadataView,
    source: &Source<'_>,
    event: &Event,
    repository: &RepositoryName,
) -> Result<Value, ViewError> {
    let mut target = json!({ "repository": event.target });
    let Ok(digest) = Digest::parse(&event.digest) else {
        return Ok(target);
    };
    target["digest"] = event.digest.as_str().into();
    if docker_action(event) == "delete" {
        return Ok(target);
    }
    let (path, content) = if event.action.starts_with("blob.") {
        (
            "blobs",
            query::blob(view, &digest)?.map(|blob| (MediaType::octet_stream(), blob.size_bytes)),
        )
    } else {
        let deleted =
            query::deleted_manifest(view, repository, &digest)?.map(|deleted| deleted.manifest);
        let manifest = query::manifest(view, repository, &digest)?.or(deleted);
        (
            "manifests",
            manifest.map(|manifest| (manifest.media_type, manifest.size_bytes)),
        )
    };
    target["url"] = format!("{}/v2/{repository}/{path}/{digest}", source.origin).into();
    if let Some((media_type, size)) = content {
        (target["mediaType"], target["size"], target["length"]) =
            (media_type.as_str().into(), size.into(), size.into());
    }
    if let Some(from) = event.detail.strip_prefix("from ") {
        target["fromRepository"] = from.into();
    }
    Ok(target)
}
