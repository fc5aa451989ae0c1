//! Where the space is. A blob's size is the length of its name.

use std::assert_matches;

use metadata::command::{Command, DeleteManifest};
use metadata::testing::images::Images;
use proto::admin::{GcRound, LocalUsage, NodeUsage, StatusReply, UsageReport};

use super::*;
use crate::catalog::Catalog;

/// Node 1 receives an upload and has a trash, and node 2 is silent.
struct TwoNodes;

#[async_trait]
impl cluster::Nodes for TwoNodes {
    async fn statuses(&self) -> Result<(StatusReply, Vec<StatusReply>)> {
        Ok(Default::default())
    }

    async fn collect_on_leader(&self) -> Result<GcRound> {
        Ok(GcRound::default())
    }

    async fn usages(&self) -> Vec<(NodeId, Option<LocalUsage>)> {
        let node = Some(NodeUsage {
            upload_bytes: 1000,
            trash_bytes: 50,
            ..NodeUsage::default()
        });
        let uploads = [("new".to_owned(), 1000)].into();
        vec![
            (NodeId(1), Some(LocalUsage { node, uploads })),
            (NodeId(2), None),
        ]
    }
}

/// `app` has a tagged image, an untagged index, a deleted image and a lone blob. `web` has tagged one of the untagged layers.
fn filled() -> (Fixture, Catalog) {
    let fixture = Fixture::default();
    let app = &fixture.images;
    app.push(app.image("kept", &["base", "k"], &["v1"]));
    app.push(app.image("platform", &["base", "uu", "in both"], &[]));
    app.push(app.index("index", &["platform"], &[]));
    app.push(app.image("gone", &["base", "uu", "ddd"], &["v0"]));
    delete(app, "gone");
    app.image("never pushed", &["a lone blob"], &[]);
    let web = Images {
        log: app.log.clone(),
        name: oci::RepositoryName::parse("web").unwrap(),
    };
    web.push(web.image("site", &["base", "in both"], &["v1"]));
    let catalog = Catalog::new(start(&fixture), fixture.registry());
    (fixture, catalog)
}

fn delete(images: &Images, body: &str) {
    images.apply(Command::DeleteManifest(DeleteManifest {
        repository: images.name.clone(),
        digest: Images::digest(body),
    }));
}

fn rows(report: &UsageReport) -> Vec<(&str, [u64; 4])> {
    let rows = report.repositories.iter();
    Vec::from_iter(rows.map(|one| {
        let bytes = [
            one.tagged_bytes,
            one.untagged_bytes,
            one.deleted_bytes,
            one.unfinished_bytes,
        ];
        (one.name.as_str(), bytes)
    }))
}

#[tokio::test]
async fn each_blob_counts_once_and_the_parts_add_up_to_what_the_nodes_store() {
    let (fixture, catalog) = filled();
    let catalog = catalog.with_nodes(Arc::new(TwoNodes));
    let report = catalog.usage(OPERATOR, "", 0).await.unwrap();
    assert_eq!(
        rows(&report),
        [
            ("new", [0, 0, 0, 1000]),
            ("app", [5, 2, 3, 11]),
            ("web", [7, 0, 0, 0])
        ]
    );
    let elsewhere = report.repositories.iter().map(|one| one.elsewhere_bytes);
    assert_eq!(Vec::from_iter(elsewhere), [0, 7, 4]);
    let stored = metadata::query::stats(&fixture.images.log.snapshot())
        .unwrap()
        .blob_bytes
        + 1050;
    assert_eq!(
        report
            .parts
            .iter()
            .map(|part| part.stored_bytes)
            .sum::<u64>(),
        stored
    );
    assert_eq!(
        report
            .nodes
            .iter()
            .map(|node| node.total_bytes)
            .sum::<u64>(),
        stored
    );
    assert_eq!(
        (report.unreachable_nodes, report.shared_bytes),
        (vec![2], 0)
    );

    let short = catalog.usage(OPERATOR, "*", 1).await.unwrap();
    assert_eq!(
        (short.other_repositories, short.others.unwrap().total_bytes),
        (2, 28)
    );
}

#[tokio::test]
async fn a_small_repository_of_a_large_registry_is_counted_alike() {
    let (fixture, catalog) = filled();
    let before = catalog.usage(OPERATOR, "web", 0).await.unwrap();
    for number in 0..50 {
        fixture
            .images
            .image("unsent", &[&format!("layer {number}")], &[]);
    }
    assert_eq!(rows(&before), [("web", [11, 0, 0, 0])]);
    assert_eq!(catalog.usage(OPERATOR, "web", 0).await.unwrap(), before);
}

#[tokio::test]
async fn a_pattern_shows_nothing_of_other_repositories_or_of_the_nodes() {
    let catalog = filled().1.with_nodes(Arc::new(TwoNodes));
    let report = catalog.usage(OPERATOR, "app", 0).await.unwrap();
    assert_eq!(rows(&report), [("app", [5, 9, 3, 11])]);
    assert_eq!((report.shared_bytes, report.nodes.len()), (7, 0));
    let typo = catalog.usage(OPERATOR, "ap", 0).await.unwrap_err();
    assert!(typo.to_string().starts_with("no repository matches ap"));
    assert!(catalog.usage(&Principal::Anybody, "", 0).await.is_err());
}

#[tokio::test]
async fn deleting_untagged_images_empties_that_part_and_takes_what_its_plan_lists() {
    let (fixture, catalog) = filled();
    let app = &fixture.images;
    // A platform of two untagged indexes, one that a tagged index has too, and one of an index that `/v2/` has deleted.
    app.push(app.index("second", &["platform", "kept"], &[]));
    app.push(app.image("orphan", &["oooo"], &[]));
    app.push(app.index("deleted", &["orphan"], &["v2"]));
    delete(app, "deleted");
    let mut signature = app.image("signature", &["s"], &[]);
    signature.facts.subject = Some(Images::digest("index"));
    app.push(signature);

    let review = Review::new(ReviewOptions {
        dry_run: true,
        ..ReviewOptions::default()
    });
    let dry = catalog
        .reviewed(&review)
        .delete_untagged(OPERATOR, "*")
        .await;
    assert_matches!(dry, Err(AdminError::Held(Held::DryRun)));
    let mut planned = Vec::from_iter(
        review
            .plan()
            .unwrap()
            .effects
            .into_iter()
            .map(|one| one.target),
    );
    let mut wanted = ["index", "second", "platform", "orphan"]
        .map(|body| format!("app@{}", Images::digest(body)));
    planned.sort();
    wanted.sort();
    assert_eq!(planned, wanted);

    let done = catalog.delete_untagged(OPERATOR, "*").await.unwrap();
    assert_eq!((done.deleted_manifests, done.skipped_manifests), (4, 0));
    let report = catalog.usage(OPERATOR, "app", 0).await.unwrap();
    assert_eq!(rows(&report), [("app", [5, 0, 17, 11])]);
    let again = catalog.delete_untagged(OPERATOR, "app").await.unwrap();
    assert_eq!(again.deleted_manifests, 0);
}
