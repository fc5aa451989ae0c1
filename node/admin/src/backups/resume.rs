//! Resumes the webhooks and scheduled backups that a restore has paused.

use metadata::resource;
use metadata::view::MetadataView;
use proto::admin::ResumeRequest;
use webhook::Webhooks;

use crate::events::webhooks;
use crate::{Admin, Change, Principal, Result, backups};

/// Returns a health warning if a restore has paused any webhook.
pub(crate) fn paused_webhooks(view: &dyn MetadataView) -> Result<Option<String>> {
    let paused = webhook::statuses(view)?
        .into_iter()
        .find(|one| one.is_paused);
    Ok(paused.map(|first| {
        format!(
            "webhooks such as {} are paused because the cluster was restored; unless this is a drill, run \
             `clusterctl webhook resume`",
            first.name
        )
    }))
}

impl Admin {
    /// Resumes what the request names. Whatever is not paused stays as it is.
    #[crate::boxed]
    pub async fn resume(&self, principal: &Principal, request: ResumeRequest) -> Result<Change> {
        let plan = |view: &dyn MetadataView| {
            let mut commands = Vec::new();
            if request.webhooks {
                for webhook in resource::list::<Webhooks>(view, "", None, usize::MAX)? {
                    commands.extend(webhooks::resumption(view, &webhook.name)?);
                }
            }
            if request.backups {
                commands.extend(backups::resumption(view, self.now_ms())?);
            }
            Ok(commands.into())
        };
        self.change(principal, plan).await
    }
}
