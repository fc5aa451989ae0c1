//! `metadata::kinds::KINDS` lists exactly the kinds in the code, and the manual's tables say what it says.

use std::collections::BTreeSet;

use metadata::kinds::{Backup, Declaration, KINDS, Restore};
use proc_macro2::{Delimiter, Ident, TokenTree};

use crate::tokens::{self, Tokens, group, is_mark, is_word};
use crate::{require_none, workspace};

const MANUAL: [&str; 2] = ["deploy/docs/backup.md", "deploy/docs/restore.md"];

/// The names of the kinds that a source file defines. A name that is not a literal is returned as it is written.
pub(crate) fn in_code(tokens: &Tokens) -> Vec<String> {
    let names = tokens.find(|word, rest| by_impl(word, rest).or_else(|| by_macro(word, rest)));
    names
        .iter()
        .map(|name| name.to_string().replace('"', ""))
        .collect()
}

/// `Kind for Users { const NAME: &str = "user"; }`
fn by_impl(word: &Ident, rest: &[TokenTree]) -> Option<TokenTree> {
    if word != "Kind" || !is_word(rest.first()?, "for") {
        return None;
    }
    let body = rest
        .iter()
        .find_map(|token| group(token, Delimiter::Brace))?;
    let body = Vec::from_iter(body.stream());
    let mut pairs = body.array_windows();
    pairs.find(|[keyword, name]| is_word(keyword, "const") && is_word(name, "NAME"))?;
    let [_, value] = pairs.find(|[equals, _]| is_mark(equals, '='))?;
    // The calls of a macro have the names.
    (!is_mark(value, '$')).then(|| value.clone())
}

/// `Users(User) = "user"`, as `plain_kind!` and its wrappers take it.
fn by_macro(word: &Ident, rest: &[TokenTree]) -> Option<TokenTree> {
    let [body, equals, name @ TokenTree::Literal(_), rest @ ..] = rest else {
        return None;
    };
    group(body, Delimiter::Parenthesis)?;
    let is_last = rest.first().is_none_or(|next| is_mark(next, ','));
    let is_type = word.to_string().starts_with(char::is_uppercase);
    (is_type && is_mark(equals, '=') && is_last).then(|| name.clone())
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

/// Compares the list with the names that [`in_code`] found.
pub(crate) fn violations(code: &BTreeSet<String>) -> Vec<String> {
    let listed = BTreeSet::from_iter(KINDS.iter().map(|kind| kind.name.to_owned()));
    assert_eq!(listed.len(), KINDS.len(), "a kind is listed twice");
    differences(&listed, code, "the code")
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
    assert_eq!(in_code(&tokens::of(code)), ["a", "ELSEWHERE", "d", "e"]);
    let row = in_row(
        "| Other | x |\n| Row | A, the [b](page#c), [d](page) |\n",
        "Row",
    );
    assert_eq!(Vec::from_iter(&row), ["a", "d", "the b"]);
    let listed = BTreeSet::from(["a", "d", "e"].map(str::to_owned));
    assert_eq!(differences(&listed, &row, "here").len(), 2);
}
