//! Renders Markdown that a pusher wrote. The result has no script, style or form, and loads nothing.

use std::sync::LazyLock;

use askama::filters::Safe;
use pulldown_cmark::{
    Alignment, CodeBlockKind, Event, HeadingLevel, Options, Parser, Tag, TagEnd, html,
};
use responses::HttpError;
use sanitize_html::rules::pattern::Pattern;
use sanitize_html::rules::{Element, Rules};

use crate::error::Result;

/// The cost of parsing HTML grows with the square of its tags. A text that exceeds a limit is shown as plain text.
const DEPTH_MAX: usize = 32;
const BLOCK_TAGS_MAX: usize = 400;
const RAW_TAGS_MAX: usize = 2000;
const HTML_MAX_BYTES: usize = 2 << 20;
/// The level of the heading under which a page shows the text.
const PAGE_LEVEL: usize = 2;

/// The rules for blocks of raw HTML. They keep no `div`, so that no end tag can close an element of the page.
static SANITIZER: LazyLock<Rules> = LazyLock::new(|| {
    let kept =
        "p br b i em strong code pre kbd sub sup ul ol li blockquote table thead tbody tr th td";
    let link = Element::new("a").attribute("href", Pattern(Box::new(is_absolute)));
    let mut rules = Rules::new().element(link).delete("script").delete("style");
    for name in kept.split(' ') {
        rules = rules.element(Element::new(name));
    }
    for name in ["div", "summary", "h1", "h2", "h3", "h4", "h5", "h6"] {
        rules = rules.rename(name, "p");
    }
    rules
});

fn is_absolute(url: &str) -> bool {
    ["https://", "http://", "mailto:"]
        .iter()
        .any(|scheme| url.starts_with(scheme))
}

/// Replaces each block of raw HTML with its sanitized form, and drops inline HTML. Each block is parsed alone, because
/// an HTML parser repeats unclosed tags in every later paragraph. Returns `None` if the text exceeds a limit.
fn without_raw_html(parser: Parser<'_>) -> Option<Vec<Event<'_>>> {
    let (mut events, mut block) = (Vec::new(), String::new());
    let (mut depth, mut raw_tags, mut is_in_script) = (0_usize, 0, false);
    for event in parser {
        match &event {
            Event::Start(_) => depth += 1,
            Event::End(_) => (depth, is_in_script) = (depth.saturating_sub(1), false),
            _ => {}
        }
        match event {
            _ if depth > DEPTH_MAX => return None,
            Event::Html(line) => block.push_str(&line),
            Event::End(TagEnd::HtmlBlock) => {
                let tags = block.matches('<').count();
                raw_tags += tags;
                if tags > BLOCK_TAGS_MAX || raw_tags > RAW_TAGS_MAX {
                    return None;
                }
                let clean = sanitize_html::sanitize_str(&SANITIZER, &std::mem::take(&mut block));
                events.push(Event::Html(clean.ok()?.into()));
            }
            Event::InlineHtml(tag) if tag.starts_with("<br") => events.push(Event::HardBreak),
            Event::InlineHtml(tag) => is_in_script = tag.starts_with("<script"),
            Event::Text(_) if is_in_script => {}
            other => events.push(other),
        }
    }
    Some(events)
}

/// Returns the text as safe HTML, or `None` if it exceeds a limit.
fn to_html(text: &str) -> Option<String> {
    let options = Options::ENABLE_TABLES
        | Options::ENABLE_STRIKETHROUGH
        | Options::ENABLE_YAML_STYLE_METADATA_BLOCKS;
    let mut events = without_raw_html(Parser::new_ext(text, options))?;
    let (mut headings, mut links) = (Vec::new(), Vec::new());
    events.retain_mut(|event| {
        match event {
            // An image is replaced by its description.
            Event::Start(Tag::Image { .. }) | Event::End(TagEnd::Image) => return false,
            Event::Start(Tag::Link { dest_url, .. }) => {
                links.push(is_absolute(dest_url));
                return is_absolute(dest_url);
            }
            Event::End(TagEnd::Link) => return links.pop() == Some(true),
            // These would become a class and an inline style.
            Event::Start(Tag::CodeBlock(kind)) => *kind = CodeBlockKind::Indented,
            Event::Start(Tag::Table(columns)) => columns.fill(Alignment::None),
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
        true
    });
    let mut html = String::new();
    html::push_html(&mut html, events.into_iter());
    (html.len() <= HTML_MAX_BYTES).then_some(html)
}

fn render_now(text: &str) -> String {
    to_html(text).unwrap_or_else(|| {
        let mut escaped = String::new();
        html::push_html(&mut escaped, [Event::Text(text.into())].into_iter());
        format!("<pre>{escaped}</pre>")
    })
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
            "<h3>Use</h3>\n<h4>It</h4>\n<h3>Cite</h3>\n<p>CI <a href=\"https://example.com\">home</a> file</p>\n"
        );
    }

    #[test]
    fn deep_nesting_is_shown_as_plain_text() {
        for text in [">".repeat(60_000), "<div>".repeat(12_000)] {
            assert_eq!(render_now(&text).matches('<').count(), 2);
        }
    }

    #[test]
    fn unclosed_tags_stay_in_their_block() {
        let open = String::from_iter((1..BLOCK_TAGS_MAX).map(|number| format!("<b a={number}>")));
        let html = render_now(&format!("<p>{open}\n\n{}", "x\n\n".repeat(10_000)));
        assert_eq!(html.matches("<b>").count(), BLOCK_TAGS_MAX - 1);
        let cells = format!("<table>{}", "<td><table>".repeat(BLOCK_TAGS_MAX / 2 - 1));
        assert!(render_now(&cells).starts_with("<table><tbody>"));
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(118), ..Config::default() })]

        #[test]
        fn nothing_runs_loads_or_leaves_its_box(parts in prop::collection::vec(prop::sample::select(&HARMFUL[..]), 1..8)) {
            let html = render_now(&parts.concat());
            for tag in html.split('<').skip(1).flat_map(|rest| rest.split('>').next()) {
                let tag = tag.trim_start_matches('/');
                prop_assert!(["a", "p", "pre", "code"].contains(&tag), "{html}");
            }
        }
    }
}
