use super::*;
use crate::changes::Changes;
use crate::command::TicketKind;
use crate::ids::NodeId;
use crate::invariants;
use crate::memory::MemoryView;
use crate::query;
use crate::testing::{World, digest, manifest, place, register, repository, tag};

fn incarnation() -> Incarnation {
    Incarnation {
        cluster_id: "another".to_owned(),
        upload_key: Bytes::from_static(b"new key"),
        copies: 1,
        write_copies: 1,
        restored_from: "b-1".to_owned(),
    }
}

/// Backs the state up and restores it.
pub(crate) fn carry_over(view: &dyn MetadataView) -> MemoryView {
    let mut changes = Changes::new();
    let mut last: Option<Vec<u8>> = None;
    visit(view, &mut |key, value| {
        assert!(last.as_deref() < Some(key), "keys ascend");
        last = Some(key.to_vec());
        let new = restored(key, value, &incarnation()).unwrap();
        changes.insert(key.to_vec(), Some(new.unwrap_or_else(|| value.to_vec())));
        ControlFlow::Continue(())
    })
    .unwrap();
    let mut restored = MemoryView::new();
    restored.commit(changes, view.applied());
    restored
}

fn used() -> World {
    let mut world = World::new();
    for content in ["layer", "other"] {
        world.push_blob("a", content);
    }
    world.push(manifest("a", "image", &["layer"], &["v1"]));
    world.push(manifest("a", "gone", &["other"], &["v2"]));
    world.delete_manifest("a", "gone");
    world.push_blob("b", "loose");
    world.open(TicketKind::Upload);
    world.open(TicketKind::Export);
    world
}

#[test]
fn a_restored_state_keeps_every_law_and_knows_no_node_of_the_old_cluster() {
    let mut world = used();
    // One blob is condemned, with its holders.
    world.step(0, 1);
    world.step(0, 100);
    let restored = carry_over(&world.view);
    assert_eq!(invariants::check(&restored).unwrap(), []);
    assert_eq!(restored.applied(), world.view.applied());
    let cluster = query::cluster(&restored).unwrap().unwrap();
    assert_eq!(cluster.cluster_id, "another");
    assert_eq!(&cluster.upload_key[..], b"new key");
    assert_eq!((cluster.copies, cluster.write_copies), (1, 1));
    assert_eq!(cluster.restored_from.as_deref(), Some("b-1"));
    assert_eq!(query::nodes(&restored).unwrap(), []);
    let old = query::stats(&world.view).unwrap();
    let new = query::stats(&restored).unwrap();
    assert_eq!((new.blobs, new.tags, new.manifests), (old.blobs, 1, 1));
    assert_eq!(
        query::tag(&restored, &repository("a"), &tag("v1")).unwrap(),
        query::tag(&world.view, &repository("a"), &tag("v1")).unwrap()
    );
    assert_eq!(
        query::tag_history(&restored, &repository("a"), &tag("v2"), 9).unwrap(),
        query::tag_history(&world.view, &repository("a"), &tag("v2"), 9).unwrap()
    );
    for (table, carried) in Table::ALL.map(|table| (table, carried(table))) {
        let found = scan::first_key(&restored, &key::table(table)).unwrap();
        if matches!(carried, Carried::LeftOut) {
            assert_eq!(found, None, "{table:?}");
        }
    }
}

#[test]
fn a_restored_cluster_goes_on() {
    let mut world = World {
        view: carry_over(&used().view),
    };
    // The number of an old node is free, whatever its disk was.
    world.done(register(1, "a new disk"));
    assert!(!query::is_removed(&world.view, NodeId(1)).unwrap());
    let ticket = world.open(TicketKind::Repair);
    world.done(place(ticket, 1, "layer"));
    world.push(manifest("a", "again", &["layer"], &["v3"]));
    world.step(0, 100);
}

#[test]
fn the_blobs_of_a_backup_are_those_that_something_may_name() {
    let mut world = used();
    let list = |world: &World| {
        let mut listed = Vec::new();
        visit(&world.view, &mut |key, value| {
            listed.extend(blob_of(key, value).unwrap());
            ControlFlow::Continue(())
        })
        .unwrap();
        listed
    };
    let mut all = ["layer", "other", "loose"].map(|name| (digest(name), 5));
    all.sort();
    assert_eq!(list(&world), all);
    world.step(0, 100);
    world.step(0, 100);
    assert_eq!(list(&world), [(digest("layer"), 5)]);
}

#[test]
fn a_visit_ends_when_its_visitor_has_enough() {
    let world = used();
    for wanted in [1, 2, 9] {
        let mut seen = 0;
        visit(&world.view, &mut |_, _| {
            seen += 1;
            match seen == wanted {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            }
        })
        .unwrap();
        assert_eq!(seen, wanted);
    }
}

#[test]
fn records_that_are_in_no_backup_are_refused() {
    for key in [key::node(NodeId(1)), vec![0xff], Vec::new()] {
        assert!(restored(&key, &[], &incarnation()).is_err());
    }
}
