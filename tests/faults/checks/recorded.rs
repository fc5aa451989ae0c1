//! The checkers on excerpts of a `history.jsonl` of `tests/chaos --sabotage stale-tags`: no race has to recur.

use super::{content, tags};
use crate::history::{Action, Operation, Outcome};
use crate::report::{Check, Report};

fn parse(lines: &str) -> Vec<Operation> {
    let operations = lines.lines().map(serde_json::from_str);
    operations.collect::<Result<_, _>>().unwrap()
}

fn failed(history: &[Operation]) -> Vec<Check> {
    let report = Report::default();
    content::check(history, &report);
    tags::check(history, &report);
    report.failed()
}

#[test]
fn the_stale_read_of_a_partitioned_node_is_found() {
    const STALE_READ: usize = 28;
    let mut history = parse(include_str!("recorded/stale-tag.jsonl"));
    assert_eq!(failed(&history), [Check::Tags]);
    history.remove(STALE_READ);
    assert_eq!(failed(&history), []);
}

#[test]
fn a_wrong_last_pull_is_found() {
    let history = parse(include_str!("recorded/manifests.jsonl"));
    assert_eq!(failed(&history), []);
    let last_pull = |is_present: bool| {
        let mut operations = history.iter().enumerate().rev();
        let found = operations.find_map(|(at, one)| match (&one.action, one.outcome()) {
            (Action::Pull(content), Outcome::Seen(seen)) if seen.is_some() == is_present => {
                Some((at, content.digest.clone()))
            }
            _ => None,
        });
        found.unwrap()
    };
    let ((kept, _), (deleted, deleted_digest)) = (last_pull(true), last_pull(false));
    for (at, seen, check) in [
        (kept, None, Check::Durable),
        (kept, Some(deleted_digest.clone()), Check::Bytes),
        (deleted, Some(deleted_digest), Check::Deleted),
    ] {
        let mut altered = history.clone();
        altered[at].outcome = Some(Outcome::Seen(seen));
        assert_eq!(failed(&altered), [check]);
    }
}
