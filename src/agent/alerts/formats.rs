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
            // Slack reads `<!channel>` as a mention, and a part of the text comes from tasks and
            // workers.
            let text = truncate(&notification?.text, SLACK_BYTES_MAX);
            let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            post_json(url, &json!({ "text": text }))
        }
        NotifyFormat::Discord => {
            let text = truncate(&notification?.text, DISCORD_BYTES_MAX);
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

/// Returns at most `bytes_max` bytes of `text`, and marks a cut with three dots.
fn truncate(text: &str, bytes_max: usize) -> String {
    const MARK: &str = "...";

    if text.len() <= bytes_max {
        return text.to_owned();
    }
    format!("{}{MARK}", &text[..text.floor_char_boundary(bytes_max - MARK.len())])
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
    fn text_of_a_task_cannot_mention_a_whole_channel() {
        assert_eq!(
            json_body(NotifyFormat::Slack, "a & <!channel>"),
            json!({"text": "a &amp; &lt;!channel&gt;"})
        );
        assert_eq!(
            json_body(NotifyFormat::Discord, "@everyone"),
            json!({"content": "@everyone", "allowed_mentions": {"parse": []}})
        );
    }

    #[test]
    fn long_message_is_cut_to_the_limit_of_the_service() {
        let text = "€".repeat(3000);

        let discord = json_body(NotifyFormat::Discord, &text);
        let content = discord["content"].as_str().unwrap();
        assert!(content.len() <= 2000 && content.ends_with("€..."), "{}", content.len());

        let ntfy = request_with_text(NotifyFormat::Ntfy, &text);
        assert!(ntfy.body.len() <= 4096);
        assert!(ntfy.headers.iter().all(|(_, value)| value.is_ascii()));
    }
}
