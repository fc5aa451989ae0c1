//! The web UI. Pages are rendered on the server, and forms use POST followed by a redirect. JavaScript is optional.

mod accounts;
mod assets;
mod audit;
mod compare;
mod confirm;
mod content;
mod image;
mod image_actions;
mod login;
mod maintenance;
mod markdown;
mod namespaces;
mod operations;
mod page;
mod plot;
mod policies;
mod releases;
mod remotes;
mod repositories;
mod settings;
mod show;
mod sites;
mod tags;
mod usage;
mod vulnerabilities;

use axum::Router;

pub use self::assets::static_file;
pub(super) use self::confirm::{confirmation, review_of};
pub(super) use self::page::frame;

pub(super) fn router() -> Router {
    content::routes()
        .merge(repositories::routes())
        .merge(tags::routes())
        .merge(compare::routes())
        .merge(vulnerabilities::routes())
        .merge(audit::routes())
        .merge(login::routes())
        .merge(accounts::routes())
        .merge(operations::routes())
        .merge(policies::routes())
        .merge(image::routes())
        .merge(image_actions::routes())
        .merge(maintenance::routes())
        .merge(namespaces::routes())
        .merge(releases::routes())
        .merge(remotes::routes())
        .merge(settings::routes())
        .merge(sites::routes())
        .merge(usage::routes())
}
