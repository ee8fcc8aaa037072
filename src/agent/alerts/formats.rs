//! Turns a notification into the HTTP request that a service expects.

use raptor_model::notification::{Notification, NotificationStatus, NotifyFormat};
use reqwest::{Method, Url};
use serde_json::{Value, json};

use crate::host::webhook::WebhookRequest;

/// The maximum size of a message to ntfy, which turns a longer message into an attachment
/// (<https://docs.ntfy.sh/publish/#limitations>).
const NTFY_BYTES_MAX: usize = 4000;

const NTFY_TITLE_BYTES_MAX: usize = 200;

/// The maximum size of a message to Slack, which splits a longer message
/// (<https://docs.slack.dev/reference/methods/chat.postMessage>).
const SLACK_BYTES_MAX: usize = 4000;

/// The maximum size of a message to Discord, which rejects a message of over 2,000 characters
/// (<https://discord.com/developers/docs/resources/webhook>).
const DISCORD_BYTES_MAX: usize = 2000;

/// Marks the place at which a message was cut.
const CUT_MARK: &str = "...";

/// An invisible character that keeps its neighbours from being read as markup together.
const ZERO_WIDTH_SPACE: char = '\u{200b}';

/// Builds the HTTP request for a target. Returns `None` if `format` needs a notification, and there
/// is none.
pub(super) fn build_webhook_request(
    format: NotifyFormat,
    url: Url,
    notification: Option<&Notification>,
) -> Option<WebhookRequest> {
    Some(match format {
        NotifyFormat::Heartbeat => {
            WebhookRequest { method: Method::GET, url, headers: Vec::new(), body: String::new() }
        }
        NotifyFormat::Ntfy => ntfy(url, notification?),
        NotifyFormat::Slack => {
            let text = code_block(&notification?.text, SLACK_BYTES_MAX, slack_entity);
            post_json(url, &json!({ "text": text }))
        }
        NotifyFormat::Discord => {
            let text = code_block(&notification?.text, DISCORD_BYTES_MAX, |_| None);
            post_json(url, &json!({ "content": text, "allowed_mentions": { "parse": [] } }))
        }
        NotifyFormat::Json => {
            let notification = notification?;
            let mut request = post_json(url, &json!(notification));
            request.headers.push(("Idempotency-Key", notification.id.clone()));
            request
        }
    })
}

fn ntfy(url: Url, notification: &Notification) -> WebhookRequest {
    // ntfy shows these tags as emojis.
    let (priority, tag) = match notification.status {
        NotificationStatus::Firing => ("high", "rotating_light"),
        NotificationStatus::Resolved => ("default", "white_check_mark"),
        NotificationStatus::Info | NotificationStatus::Test => ("default", "information_source"),
    };
    let title = truncate(&notification.title, NTFY_TITLE_BYTES_MAX);
    let title =
        title.replace(|character: char| character != ' ' && !character.is_ascii_graphic(), "?");

    let headers = vec![
        ("Title", title),
        ("Priority", priority.to_owned()),
        ("Tags", tag.to_owned()),
        // A repeated message replaces the first one on the phone.
        ("X-Sequence-ID", notification.id.clone()),
    ];
    let body = truncate(&notification.text, NTFY_BYTES_MAX);
    WebhookRequest { method: Method::POST, url, headers, body }
}

fn post_json(url: Url, body: &Value) -> WebhookRequest {
    let headers = vec![("Content-Type", "application/json".to_owned())];
    WebhookRequest { method: Method::POST, url, headers, body: body.to_string() }
}

/// Formats `text` as a code block of at most `bytes_max` bytes, in which nothing is markup or a
/// mention. `escape` returns the service's own replacement for a character, if it needs one.
///
/// A part of the text comes from tasks and workers. Slack's format is also sent to Mattermost and
/// Rocket.Chat, and a code block is the only way to quote text that all of them understand.
fn code_block(text: &str, bytes_max: usize, escape: fn(char) -> Option<&'static str>) -> String {
    const START: &str = "```\n";
    const END: &str = "\n```";

    let mut block = START.to_owned();
    let mut previous = '\n';
    for character in text.chars() {
        let length_before = block.len();
        // Backticks in a row would close the block, and `](` makes a link in a preview.
        if matches!((previous, character), ('`', '`') | (']', '(')) {
            block.push(ZERO_WIDTH_SPACE);
        }
        match escape(character) {
            Some(escaped) => block.push_str(escaped),
            None => block.push(character),
        }
        // Not every service ignores mentions in code. `root@host` is no mention, and stays fit for
        // copying.
        if character == '@' && !previous.is_ascii_alphanumeric() {
            block.push(ZERO_WIDTH_SPACE);
        }
        previous = character;

        if block.len() + CUT_MARK.len() + END.len() > bytes_max {
            block.truncate(length_before);
            block.push_str(CUT_MARK);
            break;
        }
    }
    block + END
}

/// Escapes the characters with which Slack writes mentions and links, such as `<!channel>`.
fn slack_entity(character: char) -> Option<&'static str> {
    match character {
        '&' => Some("&amp;"),
        '<' => Some("&lt;"),
        '>' => Some("&gt;"),
        _ => None,
    }
}

/// Returns at most `bytes_max` bytes of `text`, and marks a cut with three dots.
fn truncate(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    format!("{}{CUT_MARK}", &text[..text.floor_char_boundary(bytes_max - CUT_MARK.len())])
}

#[cfg(test)]
mod tests {
    use raptor_planner::alerts::{MessageSender, test_notification};

    use super::*;

    fn request_with_text(format: NotifyFormat, text: &str) -> WebhookRequest {
        let sender =
            MessageSender { cluster: "lab".parse().unwrap(), member: "web-1".parse().unwrap() };
        let mut notification = test_notification("abc".to_owned(), &sender);
        notification.title = text.to_owned();
        notification.text = text.to_owned();
        build_webhook_request(
            format,
            "https://example.org/hook".parse().unwrap(),
            Some(&notification),
        )
        .unwrap()
    }

    fn json_body(format: NotifyFormat, text: &str) -> Value {
        serde_json::from_str(&request_with_text(format, text).body).unwrap()
    }

    #[test]
    fn text_of_a_task_cannot_mention_anybody() {
        assert_eq!(
            json_body(NotifyFormat::Slack, "@all a & <!channel> (@here) root@web-1"),
            json!({"text": "```\n@\u{200b}all a &amp; &lt;!channel&gt; (@\u{200b}here) root@web-1\n```"})
        );
        assert_eq!(
            json_body(NotifyFormat::Discord, "@everyone"),
            json!({"content": "```\n@\u{200b}everyone\n```", "allowed_mentions": {"parse": []}})
        );
    }

    #[test]
    fn text_of_a_task_cannot_leave_its_code_block() {
        for (format, key) in [(NotifyFormat::Slack, "text"), (NotifyFormat::Discord, "content")] {
            assert_eq!(
                json_body(format, "```\n**[a](http://b)**")[key],
                "```\n`\u{200b}`\u{200b}`\n**[a]\u{200b}(http://b)**\n```"
            );
        }
    }

    #[test]
    fn message_is_cut_after_escaping_and_between_two_entities() {
        let slack = json_body(NotifyFormat::Slack, &"&".repeat(3000));
        let text = slack["text"].as_str().unwrap();
        assert!(text.len() <= 4000 && text.ends_with("&amp;...\n```"), "{}", text.len());
    }

    #[test]
    fn long_message_is_cut_to_the_limit_of_the_service() {
        let text = "€".repeat(3000);

        let discord = json_body(NotifyFormat::Discord, &text);
        let content = discord["content"].as_str().unwrap();
        assert!(content.len() <= 2000 && content.ends_with("€...\n```"), "{}", content.len());

        let ntfy = request_with_text(NotifyFormat::Ntfy, &text);
        assert!(ntfy.body.len() <= 4096);
        assert!(ntfy.headers.iter().all(|(_, value)| value.is_ascii()));
    }
}
