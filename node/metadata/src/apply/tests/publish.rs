use crate::command::{
    Command, DeleteManifest, Publish, RaiseFeatureLevel, TagUpdate, TagUpdates, TicketKind,
};
use crate::query;

use crate::response::Rejection;
use crate::testing::{World, commit, digest, manifest, repository, tag, upgraded};
use crate::view::MetadataView as _;

/// With the staged blob "layer".
fn world() -> World {
    let mut world = World::new();
    for node in query::nodes(&world.view).unwrap() {
        world.done(upgraded(node.node.0, 3));
    }
    world.done(Command::RaiseFeatureLevel(RaiseFeatureLevel { level: 3 }));
    let ticket = world.open(TicketKind::Upload);
    world.apply(Command::StageBlob(commit(ticket, "a", "layer", &[1, 2])));
    world
}

/// The image "m" as `v1` of two repositories.
fn publish(world: &World) -> Publish {
    let update = TagUpdate {
        tag: tag("v1"),
        digest: Some(digest("m")),
        exists: false,
        source_time: None,
    };
    Publish {
        removes_tags: false,
        removed: Vec::new(),
        restored: Vec::new(),
        manifests: ["a", "b"]
            .map(|name| manifest(name, "m", &["layer"], &[]))
            .into(),
        repositories: ["a", "b"]
            .map(|name| TagUpdates {
                repository: repository(name),
                tags: vec![update.clone()],
            })
            .into(),
        planned_at: world.view.applied(),
        record: None,
    }
}

#[test]
fn a_staged_blob_shows_only_with_the_tags_of_all_repositories() {
    let mut world = world();
    assert_eq!(query::repositories(&world.view, None, 9).unwrap(), []);
    world.done(Command::Publish(publish(&world)));
    assert_eq!(
        ["a", "b"].map(|name| world.tag_of(name, "v1")),
        [Some(digest("m")); 2]
    );
}

#[test]
fn a_tag_that_changed_since_the_plan_rejects_everything() {
    let mut world = world();
    let planned = publish(&world);
    world.push(manifest("b", "local", &[], &["v1"]));
    let current = Some(digest("local"));
    assert_eq!(
        world.rejected(Command::Publish(planned)),
        Rejection::PreconditionFailed { current }
    );
}

#[test]
fn an_abandoned_staged_blob_is_collected_and_then_cannot_be_published() {
    let mut world = world();
    for _ in 0..4 {
        world.pass_ms(2000);
        world.step(1000, 100);
        world.delete_blobs(super::collect::condemned(&world));
    }
    assert_eq!(query::blob(&world.view, &digest("layer")).unwrap(), None);
    assert_eq!(
        world.rejected(Command::Publish(publish(&world))),
        Rejection::ReferencesUnknown(vec![digest("layer")])
    );
}

#[test]
fn a_manifest_that_was_tagged_since_the_plan_is_not_removed() {
    let mut world = world();
    world.push(manifest("a", "m", &[], &[]));
    world.push(manifest("a", "other", &[], &[]));
    let planned_at = world.view.applied();
    let removal = |name| {
        Command::Publish(Publish {
            removed: vec![DeleteManifest {
                repository: repository("a"),
                digest: digest(name),
            }],
            planned_at,
            ..Publish::default()
        })
    };
    assert_eq!(removal("m").feature_level(), crate::feature_level::FLOOR);
    for node in query::nodes(&world.view).unwrap() {
        world.done(upgraded(node.node.0, 4));
    }
    world.done(Command::RaiseFeatureLevel(RaiseFeatureLevel { level: 4 }));
    world.push(manifest("a", "m", &[], &["kept"]));
    assert_eq!(
        world.rejected(removal("m")),
        Rejection::PreconditionFailed { current: None }
    );
    world.done(removal("other"));
    assert!(
        query::deleted_manifest(&world.view, &repository("a"), &digest("other"))
            .unwrap()
            .is_some()
    );
}

#[test]
fn an_image_takes_along_only_the_tags_that_its_plan_knew() {
    let mut world = world();
    for node in query::nodes(&world.view).unwrap() {
        world.done(upgraded(node.node.0, 5));
    }
    world.done(Command::RaiseFeatureLevel(RaiseFeatureLevel { level: 5 }));
    world.push(manifest("a", "m", &[], &["old"]));
    let removal = |world: &World| {
        Command::Publish(Publish {
            removed: vec![DeleteManifest {
                repository: repository("a"),
                digest: digest("m"),
            }],
            removes_tags: true,
            planned_at: world.view.applied(),
            ..Publish::default()
        })
    };
    let outdated = removal(&world);
    assert_eq!(outdated.feature_level(), crate::feature_level::FLOOR);
    world.push(manifest("a", "m", &[], &["new"]));
    assert_eq!(
        world.rejected(outdated),
        Rejection::PreconditionFailed { current: None }
    );
    world.done(removal(&world));
    assert_eq!(
        ["old", "new"].map(|name| world.tag_of("a", name)),
        [None; 2]
    );
}
