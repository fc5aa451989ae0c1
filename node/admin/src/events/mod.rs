//! Tells people and other systems what has changed: the audit log, the event feed and webhooks.

pub(crate) mod audit;
pub(crate) mod configured_webhooks;
pub(crate) mod feed;
pub(crate) mod webhooks;
