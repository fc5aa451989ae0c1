//! How long garbage collection keeps the history of a deleted tag.

use metadata::command::{Command, ForgetTags};
use metadata::{invariants, query};

use super::fixture::*;
use super::gc::{HOUR_MS, at_once, run};

#[tokio::test]
async fn a_deleted_tag_is_forgotten_by_log_time_unless_it_has_come_back() {
    let mut options = at_once();
    options.gc.deleted_tag_ms = 2 * HOUR_MS;
    let cluster = Cluster::with_options(1, 1, 1, options);
    let (registry, name, names) = (
        cluster.registry(1),
        repository(),
        ["live", "old", "young", "back"],
    );
    let delete = async |text| {
        registry
            .delete_tag(&caller(), &name, &tag(text), Default::default())
            .await
            .unwrap();
    };
    let changes_after = async |hours| {
        cluster.log.advance_ms(hours * HOUR_MS).unwrap();
        run(&cluster).await;
        let view = cluster.log.snapshot();
        assert!(invariants::check(&view).unwrap().is_empty());
        names.map(|text| {
            query::tag_history(&view, &name, &tag(text), 9)
                .unwrap()
                .len()
        })
    };
    cluster.raise_to_floor();
    for text in names {
        push_image(registry, &name, text, 1).await;
    }
    delete("back").await;
    let tags = query::deleted_tags(
        &cluster.log.snapshot(),
        Default::default(),
        0,
        &mut None,
        99,
    )
    .unwrap();
    assert_eq!(tags.len(), 1);
    push_image(registry, &name, "back", 1).await;
    delete("old").await;
    cluster
        .log
        .apply(Command::ForgetTags(ForgetTags { epoch: 0, tags }))
        .unwrap();
    // By the wall clock, all changes were made in 1970.
    assert_eq!(changes_after(1).await, [1, 2, 1, 3]);
    delete("young").await;
    assert_eq!(changes_after(1).await, [1, 0, 2, 3]);
    assert_eq!(changes_after(1).await, [1, 0, 0, 3]);
}
