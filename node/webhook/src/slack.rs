//! Formats an event as a message for Slack's incoming webhooks. Mattermost, Rocket.Chat and Discord accept the same body.

use metadata::event::{self, Event};
use serde_json::{Value, json};

/// The maximum number of tags that a message names.
const TAGS_MAX: usize = 10;
/// The action of the event that `clusterctl webhook test` sends.
pub(crate) const TEST_ACTION: &str = "webhook.test";

/// Formats untrusted text as inline code, so that it cannot become a mention, a link or markup.
fn code(text: &str) -> String {
    let text = format!("{:.300}", input::printable(text)).replace('`', "'");
    // Slack reads its own syntax for mentions and links even inside code, unless these characters are escaped.
    let text = text
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;");
    format!("`{text}`")
}

/// Formats the event's tags as a list for the message. If the event has no tags, formats its target instead.
fn objects(event: &Event) -> String {
    let tags = event.tags.iter().take(TAGS_MAX);
    let mut names = Vec::from_iter(tags.map(|tag| code(&format!("{}:{tag}", event.target))));
    if event.tags.len() > TAGS_MAX {
        names.push(format!("and {} more", event.tags.len() - TAGS_MAX));
    } else if names.is_empty() && !event.target.is_empty() {
        names.push(code(&event.target));
    }
    names.join(", ")
}

fn text(event: &Event) -> String {
    let who = if event.principal.is_empty() {
        "Somebody".to_owned()
    } else {
        code(&event.principal)
    };
    let what = objects(event);
    let sentence = match event.action.as_str() {
        TEST_ACTION => format!("{who} sent this test of the Argosy webhook {what}"),
        event::QUOTA_WARNING => format!("The quota of {what} is nearly full"),
        event::SCAN_REFUSAL => format!("Pulls of {what} are now refused"),
        "manifest.push" => format!("{who} pushed {what}"),
        "tag.set" => format!("{who} promoted an image to {what}"),
        "tag.restore" | "manifest.restore" => format!("{who} restored {what}"),
        "tag.delete" => format!("{who} deleted the tag {what}"),
        "manifest.delete" => format!("{who} deleted an image: {what}"),
        action => format!("{who} caused the event {} {what}", code(action)),
    };
    let details = [&format!("{:.19}", event.digest), &event.detail];
    let details = details.into_iter().filter(|detail| !detail.is_empty());
    details.fold(sentence.trim_end().to_owned(), |line, detail| {
        format!("{line} ({})", code(detail))
    })
}

pub(crate) fn message(event: &Event) -> Value {
    json!({ "text": text(event), "unfurl_links": false })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_one_sentence() {
        let event = Event {
            principal: "user:ann".to_owned(),
            action: "tag.set".to_owned(),
            target: "prod/api".to_owned(),
            tags: vec!["v2".to_owned()],
            digest: format!("sha256:{}", "a".repeat(64)),
            ..Event::default()
        };
        assert_eq!(
            text(&event),
            "`user:ann` promoted an image to `prod/api:v2` (`sha256:aaaaaaaaaaaa`)"
        );
    }

    #[test]
    fn names_stay_text() {
        let hostile = "` <!channel> @here\n*a* [b](https://c.test) &";
        let text = text(&Event {
            principal: hostile.to_owned(),
            action: hostile.to_owned(),
            target: hostile.to_owned(),
            detail: hostile.to_owned(),
            ..Event::default()
        });
        let outside_code = String::from_iter(text.split('`').step_by(2));
        assert_eq!(outside_code, " caused the event   ()");
        assert!(!text.contains(['<', '>', '\n']), "{text}");
    }
}
