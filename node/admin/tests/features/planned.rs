//! Takes the steps that have a plan.

use admin::{AdminError, Held, Review, ReviewOptions, Reviewed as _};
use metadata::imageset::ImageSets;
use metadata::{query, resource};
use proto::admin::{AddWebhookRequest, ApplyImageSetRequest, ApplyRequest, RewindRequest};
use serde_json::json;

use crate::content::IMAGES;
use crate::steps::Step;
use crate::world::{OPERATOR, Outcome, World, name, request};

impl World {
    /// Submits the release with a wrong plan ID, so that it requests its scans and then fails. Those scans are then not
    /// mistaken for effects of the real release.
    pub(crate) async fn let_release_scan(&mut self, step: &Step) {
        let review = Review::new(ReviewOptions {
            plan_id: "0".to_owned(),
            ..ReviewOptions::default()
        });
        self.releases += 1;
        self.change(step, &review).await.unwrap_err();
        self.releases -= 1;
    }

    /// A dry run, and then the change under the plan's ID. It is strict unless the plan has warned. A harmful change
    /// is first tried without the ID, and must be stopped.
    pub(crate) async fn take_planned(&mut self, step: &Step) -> Outcome {
        self.releases += usize::from(matches!(step, Step::Release(..)));
        let dry_run = Review::new(ReviewOptions {
            dry_run: true,
            ..ReviewOptions::default()
        });
        let refusal = self.change(step, &dry_run).await.unwrap_err();
        let Some(plan) = dry_run.plan() else {
            let is_fault = matches!(
                refusal,
                AdminError::Internal(_) | AdminError::Unavailable(_)
            );
            assert!(!is_fault, "{step:?}: {refusal}");
            return Outcome::Refused;
        };
        if !plan.harms.is_empty() {
            let (unconfirmed, committed) = (
                Review::new(ReviewOptions::default()),
                self.fixture.log().committed(),
            );
            self.change(step, &unconfirmed).await.unwrap_err();
            assert_eq!(unconfirmed.held(), Some(Held::Harm), "{step:?}");
            assert!(
                matches!(step, Step::Release(..)) || self.fixture.log().committed() == committed,
                "{step:?}"
            );
        }
        let review = Review::new(ReviewOptions {
            strict: plan.warnings.is_empty(),
            plan_id: plan.id.clone(),
            ..ReviewOptions::default()
        });
        let made = self.change(step, &review).await;
        assert!(
            made.is_ok(),
            "{step:?}: {made:?}, {plan:?}, {:?}",
            review.plan()
        );
        if matches!(step, Step::Deploy(_)) {
            let set = resource::get::<ImageSets>(&self.fixture.images.log.snapshot(), "deployed");
            self.deployed_at = set.unwrap().map(|set| set.revision.0);
        }
        Outcome::Changed(plan)
    }

    async fn change(&self, step: &Step, review: &Review) -> admin::Result<()> {
        let governance = self.governance.reviewed(review);
        let release = format!("r{}", self.releases);
        match step {
            Step::Apply(actor, document) => {
                let who = self.principal(*actor).await;
                governance.apply(&who, &request(document)).await.map(drop)
            }
            Step::Reapply | Step::Prune => {
                let file = ApplyRequest {
                    prune: matches!(step, Step::Prune),
                    ..request(self.exported.as_ref().ok_or_else(nothing)?)
                };
                governance.apply(OPERATOR, &file).await.map(drop)
            }
            Step::Remove(actor, at) => {
                let who = self.principal(*actor).await;
                let kinds = [
                    "immutable",
                    "retention",
                    "scan",
                    "signature",
                    "quota",
                    "imageset",
                ];
                let all = governance.get(&who, &kinds.map(str::to_owned)).await?;
                let one = all.get(at % all.len().max(1)).ok_or_else(nothing)?;
                governance
                    .remove(&who, &one.kind, &one.name)
                    .await
                    .map(drop)
            }
            Step::Release(source, target) => {
                let file =
                    json!({ "name": release, "tag": [{ "source": source, "target": target }] });
                let request = request(&file.to_string());
                governance.apply_release(OPERATOR, &request).await.map(drop)
            }
            Step::RollBack => governance
                .roll_back_release(OPERATOR, &release)
                .await
                .map(drop),
            Step::Rewind => {
                let request = RewindRequest {
                    repositories: "*".to_owned(),
                    to: "2030-01-01T01:00:00Z".to_owned(),
                    ..RewindRequest::default()
                };
                governance.rewind(OPERATOR, &request).await.map(drop)
            }
            Step::Retain(actor) => {
                let who = self.principal(*actor).await;
                governance.retain(&who, "", false).await.map(drop)
            }
            _ => self.run_command(step, review).await,
        }
    }

    async fn run_command(&self, step: &Step, review: &Review) -> admin::Result<()> {
        let (admin, governance) = (
            self.admin.reviewed(review),
            self.governance.reviewed(review),
        );
        match step {
            Step::Deploy(image) => {
                let set = ApplyImageSetRequest {
                    name: "deployed".to_owned(),
                    images: vec![image.clone()],
                    ..ApplyImageSetRequest::default()
                };
                governance.apply_image_set(OPERATOR, &set).await.map(drop)
            }
            Step::Disable(robot) => {
                let entry = json!({ "disabled": [{ "account": format!("robot:{robot}") }] });
                governance
                    .apply(OPERATOR, &request(&entry.to_string()))
                    .await
                    .map(drop)
            }
            Step::Enable(robot) => {
                let account = format!("robot:{robot}");
                governance
                    .remove(OPERATOR, "disabled", &account)
                    .await
                    .map(drop)
            }
            Step::RemoveRoot => admin.remove_account(OPERATOR, "robot:root").await.map(drop),
            Step::GrantToCi(pattern) => {
                let patterns = [(*pattern).to_owned()];
                admin
                    .add_grants(OPERATOR, "robot:ci", "push", &patterns)
                    .await
                    .map(drop)
            }
            Step::Webhook(hook) => {
                let webhook = AddWebhookRequest {
                    name: "hook".to_owned(),
                    url: "http://127.0.0.1:9/".to_owned(),
                    format: hook.format.to_owned(),
                    actions: vec![hook.action.to_owned()],
                    repositories: Vec::from_iter(hook.repositories.map(str::to_owned)),
                    headers: Vec::from_iter(
                        hook.has_header
                            .then(|| "Authorization: Bearer a".to_owned()),
                    ),
                    replace: true,
                    ..AddWebhookRequest::default()
                };
                admin.add_webhook(OPERATOR, &webhook).await.map(drop)
            }
            _ => self.change_content(step, review).await,
        }
    }

    async fn change_content(&self, step: &Step, review: &Review) -> admin::Result<()> {
        let catalog = self.catalog.reviewed(review);
        match step {
            Step::DeleteTag(repository, tag) => catalog.delete_tag(OPERATOR, repository, tag).await,
            Step::DeleteImage(repository, image) => {
                let digest = IMAGES[*image].digest.to_string();
                catalog.delete_image(OPERATOR, repository, &digest).await
            }
            Step::DeleteReferrer(repository, image) => {
                let view = self.fixture.images.log.snapshot();
                let all =
                    query::referrer_digests(&view, &name(repository), &IMAGES[*image].digest, 1);
                let digest = all.unwrap().pop().ok_or_else(nothing)?.to_string();
                catalog.delete_image(OPERATOR, repository, &digest).await
            }
            Step::Restore(repository, image) => {
                let digest = IMAGES[*image].digest.to_string();
                catalog
                    .restore(OPERATOR, repository, &digest)
                    .await
                    .map(drop)
            }
            Step::RestoreTag(repository, tag) => catalog
                .restore_tag(OPERATOR, repository, tag, None)
                .await
                .map(drop),
            Step::DeleteUntagged => catalog.delete_untagged(OPERATOR, "*").await.map(drop),
            _ => unreachable!("{step:?} has no plan"),
        }
    }
}

fn nothing() -> AdminError {
    AdminError::NotFound("what the step needs".to_owned())
}
