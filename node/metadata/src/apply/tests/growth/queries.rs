use super::*;
use crate::ids::{LogTime, NodeId};
use crate::placement::Topology;
use crate::query::Attachments;

const PAGE: usize = 5;

type Costs = Vec<(String, Growth, u64)>;

macro_rules! measure {
    ($state:ident, $view:ident, $growth:expr; $($($part:ident)::+ ($($argument:expr),*),)*) => {
        vec![$((
            [$(stringify!($part)),+].join("::"),
            $growth,
            $state.steps(|$view| query::$($part)::+($($argument),*).map(|_| 0).unwrap()),
        )),*]
    };
}

fn prefix_of(digest: &oci::Digest) -> oci::DigestPrefix {
    oci::DigestPrefix::parse(&digest.hex()[..12]).unwrap()
}

fn lookups(state: &State) -> Costs {
    let (a, one, main) = (&repository("a"), NodeId(1), &tag("main"));
    let [base, popular, gone] = &["base", "popular", "gone"].map(digest);
    let list = query::tag_list(&state.view, a).unwrap().unwrap();
    let id = list.repository.unwrap();
    let ticket_id = TicketId::new(LogIndex(9), 0);
    let link = &UnreferencedLink {
        repository: id,
        digest: *base,
        since: LogTime(0),
    };
    measure! { state, view, Growth::None;
        cluster(view),
        nodes(view),
        node(view, one),
        is_removed(view, one),
        time(view),
        repository_exists(view, a),
        repository_name(view, id),
        tag(view, a, main),
        tag_list(view, a),
        catalog(view),
        tag_history(view, a, main, PAGE),
        tag_history_before(view, a, main, None, PAGE),
        tag_moves(view, a, main),
        manifest(view, a, popular),
        manifest_body(view, a, popular),
        parsed_manifest(view, a, &digest("unknown")),
        references(view, a, popular),
        linked_blob(view, a, base),
        blob(view, base),
        live_holders(view, &[one]),
        ticket(view, ticket_id),
        open_ticket(view, ticket_id),
        is_exporting(view),
        deleted_manifest(view, a, gone),
        deleted_blob(view, base),
        deleted_blobs(view, None, PAGE),
        deleted_children(view, a, *gone),
        deleted_tags(view, Default::default(), 0, &mut None, PAGE),
        was_purged(view, a, gone),
        was_named(view, link),
        is_linked_by(view, base, |_| true),
        linked_by(view, base, |_| true),
        is_referenced(view, base),
        placement_status(view),
        blobs_of_image(view, a, popular, PAGE),
        closure(view, a, [*popular], Attachments::None, PAGE),
        closure_for(view, a, [*popular], Attachments::None, &Default::default(), PAGE),
        object_ticket(view, base),
        blob_groups(view),
        stats(view),
        copies_on(view, one),
        needed_copies_on(view, one),
        blobs_elsewhere(view, one),
        blobs_outside(view, &[one]),
        gc(view),
        loss(view),
        unfilled(view, PAGE),
        under_replicated(view, PAGE),
        under_replicated_for(view, one, PAGE),
        blobs_without_live_copy(view, None, PAGE),
        search::manifests_with_prefix(view, a, &prefix_of(popular)),
        search::referenced_with_prefix(view, &prefix_of(base)),
        browse::tag_set_at(view, a, main, LogIndex(1)),
        browse::tag_change(view, a, main, LogIndex(1)),
    }
}

fn pages(state: &State) -> Costs {
    let (a, one, [base, popular]) = (
        &repository("a"),
        NodeId(1),
        &["base", "popular"].map(digest),
    );
    measure! { state, view, Growth::Page;
        repositories(view, None, PAGE),
        matching_repositories(view, &["other*".parse().unwrap()], None, PAGE),
        tags(view, a, None, PAGE),
        tags_set_since(view, a, LogIndex(0), None, PAGE),
        visit_referrers(view, a, popular, None, None, |_| Ok(false)),
        referrer_digests(view, a, popular, PAGE),
        referencing(view, a, base, PAGE),
        deleted_manifests(view, a, None, PAGE),
        deleted_images(view, a, None, PAGE),
        manifest_bodies(view, None, PAGE, usize::MAX),
        explain(view, Some(a), base, PAGE),
        placed_blob(view, &Topology::load(view).unwrap(), base, PAGE),
        blobs_of_node(view, one, None, PAGE),
        blobs_of_groups(view, PAGE, |_, _| true),
        blobs_of_groups_after(view, None, PAGE, |_, _| true),
        condemned_blobs(view, 0, None, PAGE),
        unreferenced_links(view, None, PAGE),
        unneeded_manifests(view, 0, None, PAGE),
        gc_plan(view, &GcLimits::default(), 0, None, PAGE),
        images_with(view, base, PAGE),
        browse::repositories(view, &[""], None, PAGE, true, |_| true),
        browse::tags(view, a, None, PAGE, |_| true),
        browse::tags_of(view, a, popular, PAGE),
        browse::manifests(view, a, None, PAGE),
        browse::each_attachment(view, a, popular, PAGE, drop),
    }
}

fn walks(state: &State) -> Costs {
    let a = &repository("a");
    measure! { state, view, Growth::Linear;
        tags_with_prefix(view, a, "t"),
        tags_deleted_by(view, a, "somebody"),
        tag_histories(view, a, |_, _| ()),
        manifest_digests(view, a, None),
        indexes_above(view, a, [digest("base")]),
        browse::usage(view, std::slice::from_ref(a)),
        browse::each_manifest(view, a, |_, _| ()),
        usage::each_unlinked_blob(view, |_| ()),
    }
}

pub(super) fn costs(state: &State) -> Costs {
    let costs = [lookups(state), pages(state), walks(state)].concat();
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let files = std::fs::read_dir(root.join("query"))
        .unwrap()
        .map(|file| file.unwrap().path());
    let mut all = BTreeSet::new();
    for file in files.chain([root.join("query.rs")]) {
        let module = match file.file_stem().unwrap().to_str().unwrap() {
            stem @ ("browse" | "search" | "usage") => format!("{stem}::"),
            _ => String::new(),
        };
        let source = std::fs::read_to_string(file).unwrap();
        all.extend(
            names(&source, "pub fn ")
                .into_iter()
                .map(|name| format!("{module}{name}")),
        );
    }
    assert_eq!(
        BTreeSet::from_iter(costs.iter().map(|(name, ..)| name.clone())),
        all
    );
    let contents = |view: &dyn MetadataView| {
        let contents = query::usage::Contents::read(view, &repository("a"))
            .unwrap()
            .unwrap();
        let mut lookups = query::usage::BlobLookups::default();
        contents
            .each_link(view, |digest, _| lookups.add(digest, ()))
            .unwrap();
        lookups.read(view, |(), _| ()).unwrap();
        contents.into_untagged(view).map(|_| 0).unwrap()
    };
    let usage = (
        "usage::Contents".to_owned(),
        Growth::Linear,
        state.steps(contents),
    );
    [costs, vec![usage]].concat()
}
