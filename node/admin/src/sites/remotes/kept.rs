//! Keeps the options that `upstream add --replace` and `sync add --replace` are not given.

use metadata::resource;
use mirror::cache::{self, Upstreams};
use mirror::normalize_upstream;
use mirror::sync::{self, Rules};
use prost::Message as _;
use proto::resource::{RemoteEndpoint, RemoteSecret, SyncRule, Upstream};

use super::Remotes;
use crate::{AdminError, Result};

impl Remotes {
    pub(super) async fn keep_upstream(
        &self,
        name: &str,
        new: &mut Upstream,
        login: &mut RemoteSecret,
    ) -> Result<()> {
        let stored = self
            .admin
            .read_unchecked(|view| Ok(resource::get::<Upstreams>(view, name)?));
        let Some(old) = stored.await?.map(|stored| stored.body) else {
            return Ok(());
        };
        let (review, mut endpoint) = (&self.admin.review, old.endpoint.unwrap_or_default());
        review.keep("default", &mut new.is_default, &old.is_default);
        review.keep("ttl", &mut new.ttl_ms, &old.ttl_ms);
        review.keep("max_size", &mut new.max_bytes, &old.max_bytes);
        review.keep("max_idle", &mut new.max_idle_ms, &old.max_idle_ms);
        // A namespace that was derived from the old URL follows the new URL.
        if normalize_upstream(&mut endpoint)? != old.namespace {
            review.keep("namespace", &mut new.namespace, &old.namespace);
        }
        let new = new.endpoint.get_or_insert_default();
        self.keep_connection(&cache::secret_name(name), &endpoint, new, login)
    }

    pub(super) async fn keep_sync_rule(
        &self,
        name: &str,
        new: &mut SyncRule,
        login: &mut RemoteSecret,
    ) -> Result<()> {
        let stored = self
            .admin
            .read_unchecked(|view| Ok(resource::get::<Rules>(view, name)?));
        let Some(old) = stored.await?.map(|stored| stored.body) else {
            return Ok(());
        };
        let review = &self.admin.review;
        review.keep("repositories", &mut new.repositories, &old.repositories);
        review.keep("tags", &mut new.tags, &old.tags);
        review.keep("platforms", &mut new.platforms, &old.platforms);
        review.keep("strip_prefix", &mut new.strip_prefix, &old.strip_prefix);
        review.keep("prefix", &mut new.add_prefix, &old.add_prefix);
        review.keep("every", &mut new.interval_ms, &old.interval_ms);
        review.keep(
            "max_rate",
            &mut new.max_bytes_per_second,
            &old.max_bytes_per_second,
        );
        if !new.overwrites {
            review.keep("no_overwrite", &mut new.no_overwrite, &old.no_overwrite);
        }
        if new.is_push == old.is_push {
            let events = if new.is_push { "no_events" } else { "follow" };
            review.keep(events, &mut new.on_events, &old.on_events);
            review.keep("prune", &mut new.prune, &old.prune);
            if !new.no_overwrite {
                review.keep("overwrite", &mut new.overwrites, &old.overwrites);
            }
        }
        let (endpoint, old_endpoint) = (
            new.endpoint.get_or_insert_default(),
            old.endpoint.unwrap_or_default(),
        );
        // The permission to send confined repositories was given for one registry.
        if new.is_push && endpoint.url == old_endpoint.url {
            review.keep(
                "ignore_residency",
                &mut new.ignores_residency,
                &old.ignores_residency,
            );
        }
        self.keep_connection(&sync::secret_name(name), &old_endpoint, endpoint, login)
    }

    /// Keeps the CA, the login and the proxy. Fails if a password or proxy would be kept for another registry.
    fn keep_connection(
        &self,
        secret_name: &str,
        old: &RemoteEndpoint,
        new: &mut RemoteEndpoint,
        login: &mut RemoteSecret,
    ) -> Result<()> {
        let review = &self.admin.review;
        if !review.is_command() {
            return Ok(());
        }
        review.keep("ca_file", &mut new.ca_pem, &old.ca_pem);
        if new.username.is_empty() {
            review.keep(
                "credential_helper",
                &mut new.credential_helper,
                &old.credential_helper,
            );
        }
        // A secret that is missing or cannot be decrypted must not keep the user from replacing it.
        let stored = self
            .admin
            .access
            .vault()
            .get(secret_name)
            .ok()
            .and_then(|slot| slot.value);
        let stored =
            RemoteSecret::decode(stored.unwrap_or_default().as_slice()).unwrap_or_default();
        let keeps_login = review.keeps("username")
            && !old.username.is_empty()
            && new.credential_helper.is_empty();
        let keeps_proxy = review.keeps("proxy") && !stored.proxy.is_empty();
        for (is_kept, what, flags, option) in [
            (
                keeps_login,
                "password",
                "--username and --password-stdin",
                "username",
            ),
            (keeps_proxy, "proxy", "--proxy", "proxy"),
        ] {
            if is_kept && new.url != old.url {
                return Err(AdminError::Precondition(format!(
                    "the stored {what} is for {}, and is not used for {}; pass {flags} again, or remove the {what} with --unset {option}",
                    old.url, new.url
                )));
            }
        }
        if keeps_login {
            (new.username, login.password) = (old.username.clone(), stored.password);
        }
        if keeps_proxy {
            login.proxy = stored.proxy;
        }
        Ok(())
    }
}
