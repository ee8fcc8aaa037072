//! The HTTP requests that the agent makes to notification targets.

use std::time::Duration;

use raptor_api::notify::DeliveryError;
use raptor_model::root_cause::innermost_message;
use reqwest::{Method, Url};

/// How long a target may take to respond, including the time to connect.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long connecting to a target may take. This is shorter than [`RESPONSE_TIMEOUT`], so that the
/// sender can tell when nothing was sent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// An HTTP request to a notification target. This type does not implement `Debug`, because its URL
/// is a secret.
pub struct WebhookRequest {
    /// The HTTP method that the target expects.
    pub method: Method,
    /// The target's URL, which may contain a token and must not be logged.
    pub url: Url,
    /// The name and value of each header. The values contain only visible ASCII characters and
    /// spaces.
    pub headers: Vec<(&'static str, String)>,
    /// The notification, in the format that the target expects.
    pub body: String,
}

/// Sends `request` over the real network. A redirect counts as a rejection.
///
/// # Errors
///
/// Fails unless the response has a status from 200 to 299.
pub(crate) async fn send(request: WebhookRequest) -> Result<(), DeliveryError> {
    let not_sent =
        |error: &dyn std::error::Error| DeliveryError::NotSent { cause: innermost_message(error) };
    let builder = raptor_sys::http::client_builder(raptor_sys::http::is_loopback(&request.url));
    let builder = builder.map_err(|error| not_sent(&error))?;
    let builder = builder.connect_timeout(CONNECT_TIMEOUT).timeout(RESPONSE_TIMEOUT);
    let client = builder.build().map_err(|error| not_sent(&error))?;

    let mut outgoing = client.request(request.method, request.url).body(request.body);
    for (name, value) in request.headers {
        outgoing = outgoing.header(name, value);
    }

    // The body of a response is never shown, because some servers repeat the URL in it.
    match outgoing.send().await.map_err(reqwest::Error::without_url) {
        Ok(response) if response.status().is_success() => Ok(()),
        Ok(response) => Err(DeliveryError::Rejected { status: response.status().as_u16() }),
        Err(error) if error.is_connect() || error.is_builder() => Err(not_sent(&error)),
        Err(error) => Err(DeliveryError::NoResponse { cause: innermost_message(&error) }),
    }
}
