//! What `use` declarations and paths may name.

use proc_macro2::TokenStream;
use syn::{ItemUse, UseTree};

use crate::tokens::{Tokens, is_mark, is_word};

/// Glob imports of another workspace crate: they hide where a name comes from, and a new name below breaks code
/// above.
pub(crate) fn across_crates(tokens: &Tokens, crates: &[String]) -> Vec<String> {
    let globs = imported_paths(tokens)
        .into_iter()
        .filter(|(_, path)| path.last().is_some_and(|last| last == "*"));
    let foreign = globs.filter(|(_, path)| path.len() > 1 && crates.contains(&path[0]));
    foreign
        .map(|(line, path)| format!("{line}: imports another crate by glob: {}", path.join("::")))
        .collect()
}

/// Every mention of a module directly below the crate root, imported or written in place.
pub(crate) fn naming(tokens: &Tokens, module: &str) -> Vec<String> {
    let names_it = |path: &[String]| {
        let below = path
            .iter()
            .position(|segment| !["crate", "super", "self", "node"].contains(&segment.as_str()));
        below.is_some_and(|below| below > 0 && path[below] == module)
    };
    let imported = imported_paths(tokens)
        .into_iter()
        .filter(|(_, path)| names_it(path))
        .map(|(line, _)| line);
    let in_place = tokens.find(|root, rest| {
        let [first, second, name] = rest.first_chunk()?;
        let names_it = is_mark(first, ':') && is_mark(second, ':') && is_word(name, module);
        (names_it && ["crate", "super", "node"].iter().any(|it| root == it))
            .then(|| root.span().start().line)
    });
    let mut lines: Vec<usize> = imported.chain(in_place).collect();
    lines.sort_unstable();
    lines.dedup();
    lines
        .into_iter()
        .map(|line| format!("{line}: names the {module} front"))
        .collect()
}

/// Every path a file imports, one per leaf, with the line of its `use`.
fn imported_paths(tokens: &Tokens) -> Vec<(usize, Vec<String>)> {
    let imports = tokens.find(|keyword, rest| {
        // `use<'a>` is a bound on a type, not an import.
        if keyword != "use" || is_mark(rest.first()?, '<') {
            return None;
        }
        let tree = rest.split(|token| is_mark(token, ';')).next()?;
        // Without the `$` of its variables, an import in `macro_rules!` parses like any other.
        let text = format!("use {};", TokenStream::from_iter(tree.to_vec())).replace('$', "");
        let line = keyword.span().start().line;
        let item: ItemUse = syn::parse_str(&text)
            .unwrap_or_else(|error| panic!("failed to parse `{text}` in line {line}: {error}"));
        Some(
            leaves(&item.tree, &[])
                .into_iter()
                .map(move |path| (line, path)),
        )
    });
    imports.into_iter().flatten().collect()
}

/// Flattens one use tree: `a::{b, c::*}` becomes `a::b` and `a::c::*`.
fn leaves(tree: &UseTree, prefix: &[String]) -> Vec<Vec<String>> {
    let with = |segment: &dyn ToString| [prefix, &[segment.to_string()]].concat();
    match tree {
        UseTree::Path(path) => leaves(&path.tree, &with(&path.ident)),
        UseTree::Name(name) => vec![with(&name.ident)],
        UseTree::Rename(rename) => vec![with(&rename.ident)],
        UseTree::Glob(_) => vec![with(&"*")],
        UseTree::Group(group) => group
            .items
            .iter()
            .flat_map(|tree| leaves(tree, prefix))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tokens::of;

    #[test]
    fn self_test_of_globs() {
        let crates = ["oci", "metadata"].map(str::to_owned);
        let bad = [
            "use oci::*;",
            "pub use ::oci::*;",
            "use metadata::command::Command::*;",
            "use {std::fmt, oci::*};",
            "use metadata::{ids::NodeId, command::{self, *}};",
            "mod a { pub(crate) use oci::*; }",
            "macro_rules! m { ($m:ident) => { use oci::$m::*; } }",
        ];
        for text in bad {
            assert_eq!(across_crates(&of(text), &crates).len(), 1, "{text}");
        }
        let good = [
            "use super::*;",
            "use crate::oci::*;",
            "use oci::{Digest, Tag};",
            "use proptest::prelude::*;",
            "// use oci::*;",
            "fn f() -> impl Sized + use<> {}",
        ];
        for text in good {
            assert_eq!(
                across_crates(&of(text), &crates),
                Vec::<String>::new(),
                "{text}"
            );
        }
    }

    #[test]
    fn self_test_of_fronts() {
        let bad = [
            "use crate::grpc::admin;",
            "use crate::{config::Config, grpc};",
            "use super::super::grpc;",
            "fn f() { crate::grpc::start() }",
            "fn f() { let x: super::grpc::X = y; }",
            "fn f() { select! { x = crate::grpc::start() => {} } }",
        ];
        for text in bad {
            assert_eq!(
                naming(&of(text), "grpc"),
                ["1: names the grpc front"],
                "{text}"
            );
        }
        let good = [
            "use crate::http::blobs;",
            "use grpc::X;",
            "fn f() { let grpc = 1; }",
            "use proto::grpc;",
            "// crate::grpc",
            "use crate::config::grpc;",
        ];
        for text in good {
            assert_eq!(naming(&of(text), "grpc"), Vec::<String>::new(), "{text}");
        }
        // The http library is no front.
        assert_eq!(
            naming(
                &of("use http::Request; fn f() { http::StatusCode::OK }"),
                "http"
            ),
            Vec::<String>::new()
        );
    }
}
