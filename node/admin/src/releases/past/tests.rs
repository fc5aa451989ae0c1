use metadata::command::{Command, DeleteManifest, DeleteTag, GcLimits, GcStep, Precondition};
use metadata::testing::images::Images;
use metadata::{invariants, resource};
use proptest::collection::vec;
use proptest::test_runner::{Config, RngSeed};

use super::*;

fn at(unix_ms: u64, images: &Images) -> &Images {
    images.log.set_wall_clock(Timestamp(unix_ms));
    images
}

fn push(images: &Images, body: &str, tags: &[&str]) {
    images.push(images.image(body, &[], tags));
}

fn delete(images: &Images, body: &str) {
    images
        .log
        .apply(Command::DeleteManifest(DeleteManifest {
            repository: images.name.clone(),
            digest: Images::digest(body),
        }))
        .unwrap();
}

fn collect(images: &Images) {
    let limits = GcLimits {
        undelete_ms: 0,
        grace_ms: 0,
        condemn_delay_ms: 0,
    };
    for _ in 0..3 {
        images.apply(Command::GcStep(GcStep {
            epoch: 0,
            limits,
            budget: 1000,
        }));
    }
}

fn tags(images: &Images) -> Vec<(Tag, Digest)> {
    query::tags_with_prefix(&images.log.snapshot(), &images.name, "").unwrap()
}

fn has(images: &Images, body: &str) -> bool {
    query::manifest(&images.log.snapshot(), &images.name, &Images::digest(body))
        .unwrap()
        .is_some()
}

/// Returns the names of what it skipped.
fn rewind(images: &Images, unix_ms: u64) -> Vec<String> {
    let (view, mut past) = (images.log.snapshot(), Past::default());
    let since = Since::read(&view, &"*".parse().unwrap(), unix_ms).unwrap();
    if query::repository_exists(&view, &images.name).unwrap() {
        past.rewind(&view, &images.name, unix_ms, &since).unwrap();
    }
    past.note_removed(&view, &since).unwrap();
    images.apply(Command::Publish(past.publish));
    assert!(
        invariants::check(&images.log.snapshot())
            .unwrap()
            .is_empty()
    );
    past.skipped.into_iter().map(|one| one.name).collect()
}

#[test]
fn what_was_deleted_since_comes_back_and_nothing_else() {
    let images = Images::new("app");
    for body in ["amd", "pinned", "revoked"] {
        push(at(1, &images), body, &[]);
    }
    images.push(images.index("index", &["amd"], &["v1"]));
    delete(&images, "revoked");
    let before = tags(&images);
    push(at(2, &images), "later", &["v2"]);
    for body in ["index", "amd", "pinned", "later"] {
        delete(&images, body);
    }
    assert!(rewind(&images, 1).is_empty());
    assert_eq!(tags(&images), before);
    assert_eq!(
        ["amd", "pinned", "revoked", "later"].map(|body| has(&images, body)),
        [true, true, false, false]
    );
}

#[test]
fn what_cannot_go_back_is_named_and_stays() {
    let images = Images::new("app");
    push(at(1, &images), "old", &["purged"]);
    push(&images, "amd", &["busy"]);
    images.push(images.index("index", &["amd"], &["holed"]));
    let signature = Tag::attached(&Images::digest("new"), "sig");
    push(at(2, &images), "new", &["purged", "v1"]);
    push(&images, "signature", &[signature.as_str()]);
    for change in 0..TAG_HISTORY_MAX + 100 {
        push(&images, ["a", "b"][change % 2], &["busy"]);
    }
    delete(&images, "old");
    delete(&images, "amd");
    collect(&images);
    images.apply(resource::put::<Immutables>("app v*", Default::default(), None).unwrap());
    let before = tags(&images);
    assert_eq!(
        rewind(&images, 1),
        ["app:busy", "app:holed", "app:purged", "app:v1"]
    );
    assert_eq!(tags(&images), before);
}

#[test]
fn a_collected_repository_is_named_even_if_its_name_is_used_again() {
    let images = Images::new("app");
    push(at(1, &images), "old", &["v1"]);
    delete(at(2, &images), "old");
    collect(&images);
    assert_eq!(rewind(&images, 1), ["app"]);
    push(&images, "new", &["v2"]);
    assert_eq!(rewind(&images, 1).last().unwrap(), "app");
}

#[test]
fn a_later_signature_stays_and_a_purged_manifest_is_named() {
    let images = Images::new("app");
    push(at(1, &images), "old", &["v1"]);
    push(&images, "pinned", &[]);
    push(
        at(2, &images),
        "signature",
        &[Tag::attached(&Images::digest("old"), "sig").as_str()],
    );
    let signed = tags(&images);
    push(&images, "passing", &[]);
    delete(&images, "passing");
    delete(&images, "pinned");
    collect(&images);
    assert_eq!(
        rewind(&images, 1),
        [format!("app@{}", Images::digest("pinned"))]
    );
    assert_eq!(tags(&images), signed);
}

#[test]
fn a_time_before_a_forgotten_delete_is_too_old() {
    let images = Images::new("app");
    push(at(1, &images), "old", &["build", "stays"]);
    at(3, &images).apply(Command::DeleteTag(DeleteTag {
        repository: images.name.clone(),
        tag: Tag::parse("build").unwrap(),
        precondition: Precondition::None,
    }));
    let tags =
        query::deleted_tags(&images.log.snapshot(), Default::default(), 0, &mut None, 9).unwrap();
    images.apply(Command::ForgetTags(metadata::command::ForgetTags {
        epoch: 0,
        tags,
    }));
    assert_eq!(rewind(&images, 3), [""; 0]);
    assert_eq!(rewind(&images, 2), ["app"]);
}

fn plan(images: &Images, unix_ms: u64, since: &Since) -> Past {
    let mut past = Past::default();
    past.rewind(&images.log.snapshot(), &images.name, unix_ms, since)
        .unwrap();
    past
}

#[test]
fn a_busy_tag_proves_no_time_and_keeps_its_signature() {
    let images = Images::new("app");
    for change in 0..TAG_HISTORY_MAX + 100 {
        push(at(2, &images), ["a", "b"][change % 2], &["busy"]);
    }
    push(
        &images,
        "signature",
        &[Tag::attached(&Images::digest("b"), "sig").as_str()],
    );
    let past = plan(
        &images,
        1,
        &Since {
            first: Some(LogIndex(1)),
            ..Since::default()
        },
    );
    assert!(!past.had_tags && past.tags.is_empty());
}

#[test]
fn a_second_push_does_not_hide_that_a_manifest_was_there() {
    let images = Images::new("app");
    push(at(1, &images), "pinned", &[]);
    delete(at(2, &images), "pinned");
    push(&images, "pinned", &[]);
    push(
        &images,
        "signature",
        &[Tag::attached(&Images::digest("pinned"), "sig").as_str()],
    );
    delete(&images, "pinned");
    assert!(rewind(&images, 1).is_empty());
    assert!(has(&images, "pinned") && tags(&images).len() == 1);
}

#[test]
fn a_deletion_that_the_audit_log_has_lost_is_named() {
    let images = Images::new("app");
    push(at(1, &images), "pinned", &[]);
    delete(at(2, &images), "pinned");
    let skipped = |is_partial| {
        plan(
            &images,
            1,
            &Since {
                is_partial,
                ..Since::default()
            },
        )
        .skipped
        .len()
    };
    assert_eq!([false, true].map(skipped), [0, 1]);
}

#[test]
fn a_description_is_collected_with_its_repository() {
    let images = Images::new("app");
    push(&images, "old", &[]);
    images.apply(resource::put::<policy::Descriptions>("app", Default::default(), None).unwrap());
    let is_described = || {
        resource::get::<policy::Descriptions>(&images.log.snapshot(), "app")
            .unwrap()
            .is_some()
    };
    delete(&images, "old");
    assert!(is_described());
    collect(&images);
    assert!(!is_described());
}

#[test]
fn what_was_restored_or_published_only_since_stays_deleted() {
    let images = Images::new("app");
    push(at(1, &images), "revoked", &[]);
    delete(at(2, &images), "revoked");
    rewind(at(3, &images), 1);
    images.apply(Command::Publish(Publish {
        manifests: vec![images.image("imported", &[], &[])],
        ..Publish::default()
    }));
    for body in ["revoked", "imported"] {
        assert!(has(&images, body));
        delete(&images, body);
        assert!(rewind(&images, 2).is_empty() && !has(&images, body));
    }
}

#[test]
fn a_restored_manifest_is_no_reason_to_delete_every_tag() {
    let images = Images::new("app");
    push(at(5, &images), "pinned", &[]);
    push(&images, "new", &["v1"]);
    delete(&images, "pinned");
    let past = plan(&images, 1, &Since::default());
    assert!(past.publish.restored.len() == 1 && past.is_implausible());
}

#[test]
fn a_tag_gets_its_age_back() {
    let images = Images::new("app");
    push(at(7, &images), "old", &["v1"]);
    delete(at(9, &images), "old");
    rewind(&images, 8);
    let last = registry::content::last_change(
        &images.log.snapshot(),
        &images.name,
        &Tag::parse("v1").unwrap(),
    );
    assert_eq!(last.unwrap().unwrap().source_time, Some(Timestamp(7)));
}

proptest::proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(36), cases: 64, ..Config::default() })]

    #[test]
    fn any_history_rewinds_and_rolls_back(steps in vec((0..4, "[a-d]", "[x-z]"), 20), to in 0_usize..20) {
        let (images, mut states) = (Images::new("app"), Vec::new());
        for (unix_ms, (action, body, tag)) in (1..).zip(&steps) {
            let untag = DeleteTag { repository: images.name.clone(), tag: Tag::parse(tag).unwrap(), precondition: Precondition::None };
            match (action, at(unix_ms, &images)) {
                (0, images) => delete(images, body),
                (1, images) => drop(images.log.apply(Command::DeleteTag(untag))),
                (_, images) => push(images, body, &[tag]),
            }
            states.push(tags(&images));
        }
        assert!(rewind(at(99, &images), to as u64 + 1).is_empty());
        assert_eq!(tags(&images), states[to]);
        let (view, mut past) = (images.log.snapshot(), Past::default());
        past.undo(&view, &images.name, view.applied()).unwrap();
        images.apply(Command::Publish(past.publish));
        assert_eq!(tags(&images), states[19]);
    }
}
