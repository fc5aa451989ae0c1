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
    // The web UI wraps the text in wildcards, and lists show only twelve digits.
    for typed in [&digest[..], &digest[..19], &digest[7..19]] {
        assert_eq!(found(&admin, "", typed).await, life);
        assert_eq!(found(&admin, "", &format!("*{typed}*")).await, life);
    }
}

#[tokio::test]
async fn a_search_that_skips_segments_finds_what_a_first_search_finds() {
    let fixture = Fixture::default();
    let (warm, images) = (start(&fixture), &fixture.images);
    let catalog = Catalog::new(warm.clone(), fixture.registry());
    for round in 0..6 {
        let tags = [0, 1, 2].map(|number| format!("v{round}.{number}"));
        tags.iter().for_each(|tag| fixture.push(tag));
        for _ in 0..round {
            warm.record(OPERATOR, "backup.create", "vault", "").await;
        }
        catalog.delete_tag(OPERATOR, "app", &tags[0]).await.unwrap();
        images.apply(Command::DeleteManifest(DeleteManifest {
            repository: images.name.clone(),
            digest: Images::digest(&tags[1]),
        }));
    }
    let pages = async |admin: &Admin, filter: &EventFilter, limit| {
        let (mut found, mut before) = (Vec::new(), None);
        loop {
            let page = admin.events(OPERATOR, filter, before, limit).await.unwrap();
            found.extend(page.events.iter().map(|event| event.sequence));
            before = page.next;
            if before.is_none() {
                return found;
            }
        }
    };
    let all = pages(&warm, &EventFilter::default(), 1000).await;
    assert_eq!(all, Vec::from_iter((1..=all[0]).rev()));

    for principal in ["", "operator*", "nobody"] {
        for action in ["", "tag.delete", "delete", "tag.update", "backup.*", "none"] {
            for target in ["", "app", "*aul*", "app:v3.1", "*:v2.*", "other"] {
                let filter = EventFilter {
                    principal: principal.to_owned(),
                    action: action.to_owned(),
                    target: target.to_owned(),
                    ..EventFilter::default()
                };
                let first = pages(&start(&fixture), &filter, 1000).await;
                assert_eq!(pages(&warm, &filter, 3).await, first, "{filter:?}");
            }
        }
    }
}

#[tokio::test]
async fn a_search_says_when_retention_has_removed_events_that_it_asks_for() {
    let fixture = Fixture::default();
    let admin = start(&fixture);
    let notes = async |since_unix_ms| {
        let filter = EventFilter {
            since_unix_ms,
            ..EventFilter::default()
        };
        admin
            .events(OPERATOR, &filter, None, 100)
            .await
            .unwrap()
            .notes
            .len()
    };
    assert_eq!(notes(0).await, 0);
    admin
        .event_retention(OPERATOR, Some(2), None)
        .await
        .unwrap();
    for _ in 0..5 {
        admin.record(OPERATOR, "tag.set", "app", "").await;
    }
    assert_eq!([notes(0).await, notes(u64::MAX).await], [1, 0]);
}
