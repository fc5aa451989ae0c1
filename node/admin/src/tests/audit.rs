//! The audit log says who deleted a tag, however it went.

use metadata::command::{Command, DeleteManifest};
use metadata::testing::images::Images;

use super::*;
use crate::catalog::Catalog;

async fn found(admin: &Admin, action: &str, target: &str) -> Vec<String> {
    let filter = EventFilter {
        action: action.to_owned(),
        target: target.to_owned(),
        ..EventFilter::default()
    };
    let page = admin.events(OPERATOR, &filter, None, 100).await.unwrap();
    page.events.into_iter().map(|event| event.action).collect()
}

#[tokio::test]
async fn a_deleted_tag_is_found_by_its_name_and_by_each_likely_action() {
    let fixture = Fixture::default();
    let (admin, images) = (start(&fixture), &fixture.images);
    let catalog = Catalog::new(admin.clone(), fixture.registry());
    // The event of the crowded manifest has no room for `z`.
    for tag in (10..40).map(|n| format!("v{n}")).chain(["z".to_owned()]) {
        images.push(images.image("crowded", &[], &[&tag]));
    }
    ["alone", "by-digest", "kept"]
        .into_iter()
        .for_each(|tag| fixture.push(tag));
    images.apply(Command::DeleteManifest(DeleteManifest {
        repository: images.name.clone(),
        digest: Images::digest("crowded"),
    }));
    catalog.delete_tag(OPERATOR, "app", "alone").await.unwrap();
    let digest = Images::digest("by-digest").to_string();
    catalog
        .delete_image(OPERATOR, "app", &digest)
        .await
        .unwrap();

    for action in ["delete", "*.delete", "tag.delete", "*delete*"] {
        for (target, event) in [
            ("app:v10", "manifest.delete"),
            ("app:z", "manifest.delete"),
            ("*app:z*", "manifest.delete"),
            ("*:by-*", "manifest.delete"),
            ("app:alone", "tag.delete"),
        ] {
            assert_eq!(
                found(&admin, action, target).await,
                [event],
                "{action} {target}"
            );
        }
        assert!(found(&admin, action, "app:kept").await.is_empty());
    }
    let life = ["manifest.delete", "manifest.push"];
    assert_eq!(found(&admin, "", "app:by-digest").await, life);
    assert_eq!(found(&admin, "", &format!("app@{digest}")).await, life);
}
