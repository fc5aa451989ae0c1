//! Renders Markdown that a pusher wrote. The result has no script, style or form, and loads nothing.

use std::collections::HashSet;
use std::sync::LazyLock;

use ammonia::{Builder, UrlRelative};
use askama::filters::Safe;
use pulldown_cmark::{Event, HeadingLevel, Options, Parser, Tag, TagEnd};
use responses::HttpError;

use crate::error::Result;

/// The time to parse HTML grows with the square of its nesting. A text that exceeds a limit is shown as plain text.
const DEPTH_MAX: usize = 32;
const RAW_TAGS_MAX: usize = 2000;
const HTML_MAX_BYTES: usize = 2 << 20;
/// The level of the heading under which a page shows the text.
const PAGE_LEVEL: usize = 2;

static SANITIZER: LazyLock<Builder<'static>> = LazyLock::new(|| {
    let mut builder = Builder::default();
    builder
        .rm_tags([
            "img", "map", "area", "nav", "aside", "header", "footer", "article", "h1", "h2",
        ])
        .url_schemes(HashSet::from(["http", "https", "mailto"]))
        .url_relative(UrlRelative::Deny)
        .link_rel(Some("nofollow noopener noreferrer"));
    builder
});

/// Returns the text as HTML that is not sanitized yet, or `None` if it exceeds a limit.
fn to_html(text: &str) -> Option<String> {
    let options = Options::ENABLE_TABLES
        | Options::ENABLE_STRIKETHROUGH
        | Options::ENABLE_YAML_STYLE_METADATA_BLOCKS;
    let (mut events, mut depth, mut raw_tags, mut headings) = (Vec::new(), 0_usize, 0, Vec::new());
    for mut event in Parser::new_ext(text, options) {
        match &event {
            Event::Start(_) => depth += 1,
            Event::End(_) => depth = depth.saturating_sub(1),
            Event::Html(html) | Event::InlineHtml(html) => raw_tags += html.matches('<').count(),
            _ => {}
        }
        if depth > DEPTH_MAX || raw_tags > RAW_TAGS_MAX {
            return None;
        }
        match &mut event {
            // An image is replaced by its description.
            Event::Start(Tag::Image { .. }) | Event::End(TagEnd::Image) => continue,
            // Renumber the headings so that they nest below the page's own heading, without skipping a level.
            Event::Start(Tag::Heading { level, .. }) => {
                headings.retain(|outer| *outer < *level);
                headings.push(*level);
                *level =
                    HeadingLevel::try_from(PAGE_LEVEL + headings.len()).unwrap_or(HeadingLevel::H6);
            }
            Event::End(TagEnd::Heading(level)) => {
                *level =
                    HeadingLevel::try_from(PAGE_LEVEL + headings.len()).unwrap_or(HeadingLevel::H6);
            }
            _ => {}
        }
        events.push(event);
    }
    let mut html = String::new();
    pulldown_cmark::html::push_html(&mut html, events.into_iter());
    (html.len() <= HTML_MAX_BYTES).then_some(html)
}

fn render_now(text: &str) -> String {
    to_html(text).map_or_else(
        || format!("<pre>{}</pre>", ammonia::clean_text(text)),
        |html| SANITIZER.clean(&html).to_string(),
    )
}

/// Returns the text as safe HTML, or `None` if it is empty.
pub(super) async fn render(text: &str) -> Result<Option<Safe<String>>> {
    if text.is_empty() {
        return Ok(None);
    }
    let text = text.to_owned();
    let html = runtime::blocking(move || render_now(&text)).await;
    Ok(Some(Safe(html.map_err(HttpError::unexpected)?)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    const HARMFUL: [&str; 16] = [
        "<script>alert(1)</script>",
        "<img src=x onerror=alert(1)>",
        "![badge](https://example.com/x.png)",
        "[a](javascript:alert(1))",
        "<a href=/ui/logout id=main class=button>",
        "<form action=x><button>",
        "<iframe src=x>",
        "<svg><use href=x>",
        "<style>",
        "<video poster=x>",
        "<link href=x>",
        "</div></main>",
        "\n\n",
        "<!--",
        "```\n",
        "<p style=color:red>",
    ];

    #[test]
    fn a_model_card_keeps_its_text_and_loses_its_front_matter() {
        let text = "---\nlicense: mit\n---\n## Use\n#### It\n## Cite\n![CI](https://example.com/ci.svg) [home](https://example.com) [file](./x.txt)";
        assert_eq!(
            render_now(text),
            "<h3>Use</h3>\n<h4>It</h4>\n<h3>Cite</h3>\n<p>CI <a href=\"https://example.com\" rel=\"nofollow noopener noreferrer\">home</a> \
             <a rel=\"nofollow noopener noreferrer\">file</a></p>\n"
        );
    }

    #[test]
    fn deep_nesting_is_shown_as_plain_text() {
        for text in [">".repeat(60_000), "<div>".repeat(12_000)] {
            assert_eq!(render_now(&text).matches('<').count(), 2);
        }
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(118), ..Config::default() })]

        #[test]
        fn nothing_runs_loads_or_leaves_its_box(parts in prop::collection::vec(prop::sample::select(&HARMFUL[..]), 1..8)) {
            let html = render_now(&parts.concat());
            for tag in html.split('<').skip(1).flat_map(|rest| rest.split('>').next()) {
                let tag = tag.trim_start_matches('/').replace(" rel=\"nofollow noopener noreferrer\"", "");
                prop_assert!(["a", "p", "pre", "code"].contains(&&*tag), "{html}");
            }
        }
    }
}
