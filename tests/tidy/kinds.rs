//! `metadata::kinds::KINDS` lists exactly the kinds in the code, and the manual's tables say what it says.

use std::collections::BTreeSet;

use metadata::kinds::{Backup, Declaration, KINDS, Restore};

use crate::lexer::{self, Kind, Token};
use crate::workspace::{self, Workspace};
use crate::{layers, modules, require_none};

const MANUAL: [&str; 2] = ["deploy/docs/backup.md", "deploy/docs/restore.md"];

/// The names of the kinds that a source file defines. A name that is not a literal is returned as it is written.
fn in_code(text: &str) -> Vec<String> {
    let tokens = lexer::read(text).tokens;
    let name_at = |at: usize| by_impl(&tokens, at).or_else(|| by_macro(&tokens, at));
    (0..tokens.len())
        .filter_map(name_at)
        .map(str::to_owned)
        .collect()
}

/// `Kind for Users { const NAME: &str = "user"; }`
fn by_impl<'s>(tokens: &[Token<'s>], at: usize) -> Option<&'s str> {
    if !tokens[at].is("Kind") || !tokens.get(at + 1)?.is("for") {
        return None;
    }
    let open = lexer::head_end(tokens, at)?;
    let mut body = tokens[open..lexer::closing(tokens, open)].windows(2);
    body.find(|pair| pair[0].is("const") && pair[1].is("NAME"))?;
    let value = body.find(|pair| pair[0].is("="))?[1];
    // The calls of a macro have the names.
    (!value.is("$")).then_some(value.text)
}

/// `Users(User) = "user"`, as `plain_kind!` and its wrappers take it.
fn by_macro<'s>(tokens: &[Token<'s>], at: usize) -> Option<&'s str> {
    if !tokens[at].text.starts_with(char::is_uppercase) || !tokens.get(at + 1)?.is("(") {
        return None;
    }
    let [equals, name, next, ..] = tokens.get(lexer::closing(tokens, at + 1) + 1..)? else {
        return None;
    };
    let is_last = [",", "}", ")"].iter().any(|mark| next.is(mark));
    (equals.is("=") && name.kind == Kind::Literal && is_last).then_some(name.text)
}

/// The items in the second cell of the table row `title`, in lower case and without the targets of links.
fn in_row(manual: &str, title: &str) -> BTreeSet<String> {
    let start = format!("| {title} | ");
    let row = manual.lines().find_map(|line| line.strip_prefix(&start));
    let mut text = row.unwrap_or_default().trim_end_matches(" |").to_owned();
    while let Some((before, link)) = text.split_once("](") {
        let after = link.split_once(')').map_or("", |(_, after)| after);
        text = format!("{before}{after}");
    }
    let text = text.replace('[', "").to_lowercase();
    text.split(", ").map(str::to_owned).collect()
}

fn differences(listed: &BTreeSet<String>, found: &BTreeSet<String>, place: &str) -> Vec<String> {
    let unlisted = found
        .difference(listed)
        .map(|name| format!("  {name}: in {place}, but not in node/metadata/src/kinds.rs"));
    let absent = listed
        .difference(found)
        .map(|name| format!("  {name}: in node/metadata/src/kinds.rs, but not in {place}"));
    unlisted.chain(absent).collect()
}

#[test]
fn every_kind_is_listed_once() {
    let packages = Workspace::read().packages;
    let code = packages
        .iter()
        .filter(|package| !layers::TEST_PACKAGES.contains(&package.name.as_str()))
        .flat_map(|package| modules::tree(package).files)
        .filter(|file| !file.is_test)
        .flat_map(|file| in_code(&file.text))
        .collect();
    let listed = BTreeSet::from_iter(KINDS.iter().map(|kind| kind.name.to_owned()));
    assert_eq!(listed.len(), KINDS.len(), "a kind is listed twice");
    require_none("kinds", differences(&listed, &code, "the code"));
}

#[test]
fn the_manual_says_what_backups_and_restores_do_with_each_kind() {
    let read = |page| std::fs::read_to_string(workspace::root().join(page)).expect(page);
    let manual = MANUAL.map(read).concat();
    let row = |title: &str, belongs: fn(&Declaration) -> bool| {
        let kinds = KINDS.iter().filter(|kind| belongs(kind));
        let topics = kinds.map(|kind| kind.topic.to_lowercase()).collect();
        let place = format!("the row {title:?} of {MANUAL:?}");
        differences(&topics, &in_row(&manual, title), &place)
    };
    let violations = [
        row("Access", |kind| kind.backup == Backup::Access),
        row("Settings", |kind| kind.backup == Backup::Settings),
        row("Records", |kind| kind.backup == Backup::Records),
        row("Paused", |kind| kind.restore == Restore::Paused),
        row("Dropped", |kind| kind.restore == Restore::Dropped),
    ];
    require_none("kinds in the manual", violations.concat());
}

#[test]
fn self_test() {
    let code = r#"
        impl resource::Kind for A { type Body = B; const NAME: &'static str = "a"; }
        impl Kind for C { const NAME: &'static str = ELSEWHERE; }
        impl $crate::Kind for $kind { const NAME: &'static str = $name; }
        plain_kind! { pub(crate) D(pb::D) = "d", const IS_BOOKKEEPING: bool = true; }
        wrapper! { E(()) = "e" }
        const NAME: &str = "no";
        let Some(x) = "no".strip_prefix("n");"#;
    assert_eq!(in_code(code), ["a", "ELSEWHERE", "d", "e"]);
    let row = in_row(
        "| Other | x |\n| Row | A, the [b](page#c), [d](page) |\n",
        "Row",
    );
    assert_eq!(Vec::from_iter(&row), ["a", "d", "the b"]);
    let listed = BTreeSet::from(["a", "d", "e"].map(str::to_owned));
    assert_eq!(differences(&listed, &row, "here").len(), 2);
}
