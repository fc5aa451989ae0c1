use proto::resource::Quota;

use crate::command::{Command, TicketKind, UnlinkBlob};
use crate::policy::{QuotaUsages, Quotas};
use crate::resource;
use crate::response::Rejection;
use crate::testing::{World, commit, digest, manifest, repository};

/// Returns a cluster in which `a/*` has a quota of 10 bytes, and in which `a/x` has two uploads of 8 bytes.
fn nearly_full(level: u32) -> World {
    let mut world = World::at_level(level);
    world.done(resource::put::<Quotas>("a/*", Quota { limit_bytes: 10 }, None).unwrap());
    world.push_blob("a/x", "upload 1");
    world.push_blob("a/x", "upload 2");
    world
}

fn uploaded_bytes(world: &World) -> u64 {
    let usages = resource::list::<QuotaUsages>(&world.view, "", None, 2).unwrap();
    usages.iter().map(|usage| usage.body.uploaded_bytes).sum()
}

fn refusal(world: &mut World, content: &str) -> Rejection {
    let ticket = world.open(TicketKind::Upload);
    world.rejected(Command::CommitBlob(commit(ticket, "a/y", content, &[1, 2])))
}

fn unlink(world: &mut World, name: &str, content: &str) {
    world.done(Command::UnlinkBlob(UnlinkBlob {
        repository: repository(name),
        digest: digest(content),
    }));
}

#[test]
fn uploads_without_a_manifest_may_take_twice_the_quota() {
    let mut world = nearly_full(8);
    let expected = Rejection::UploadsExceedQuota {
        rule: "a/*".to_owned(),
        uploaded_bytes: 16,
    };
    assert_eq!(refusal(&mut world, "5 ..."), expected);
    world.push_blob("a/y", "4 ..");
    world.push_blob("other", "upload 3");
    assert_eq!(uploaded_bytes(&world), 20);
}

#[test]
fn an_upload_counts_once_and_until_its_last_link_is_removed() {
    let mut world = nearly_full(8);
    for name in ["a/x", "a/y"] {
        world.push_blob(name, "upload 1");
    }
    for (name, expected_bytes) in [("a/x", 16), ("a/y", 8)] {
        unlink(&mut world, name, "upload 1");
        assert_eq!(uploaded_bytes(&world), expected_bytes);
    }
    world.push_blob("a/x", "upload 3");
}

#[test]
fn a_manifest_moves_its_blobs_from_the_uploads_to_the_images() {
    let mut world = nearly_full(8);
    world.push_blob("a/y", "upload 1");
    world.push(manifest("a/x", "image", &["upload 1"], &["v1"]));
    assert_eq!(uploaded_bytes(&world), 8);
    world.push_blob("a/z", "upload 1");
    unlink(&mut world, "a/y", "upload 1");
    assert_eq!(uploaded_bytes(&world), 8);
}

#[test]
fn level_7_neither_records_nor_limits_uploads() {
    let mut world = nearly_full(7);
    world.push_blob("a/x", "upload 3");
    assert_eq!(uploaded_bytes(&world), 0);
}
