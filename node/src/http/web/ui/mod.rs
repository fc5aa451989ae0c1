//! The web UI: pages rendered on the node, forms that post and redirect, and one script for comfort.

mod accounts;
mod assets;
mod content;
mod login;
mod operations;
mod page;
mod policies;
mod show;

use axum::Router;

pub(super) use self::assets::static_file;
pub(super) use self::page::frame;

pub(super) fn router() -> Router {
    content::routes()
        .merge(login::routes())
        .merge(accounts::routes())
        .merge(operations::routes())
        .merge(policies::routes())
}
