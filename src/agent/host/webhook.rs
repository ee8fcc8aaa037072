//! The HTTP requests that the agent makes to notification targets.

use std::time::Duration;

use raptor_api::notify::DeliveryError;
use raptor_model::time::millis;
use raptor_sys::http::{self, Client, Options};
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

/// Sends `request` once over the real network. A redirect counts as a rejection. The alert
/// controller retries, because it can choose another member for that.
///
/// # Errors
///
/// Fails unless the response has a status from 200 to 299.
pub(crate) async fn send(request: WebhookRequest) -> Result<(), DeliveryError> {
    let failed = |error: http::Error| {
        let cause = error.to_string();
        if error.is_unsent() {
            DeliveryError::NotSent { cause }
        } else {
            DeliveryError::NoResponse { cause }
        }
    };
    let options = Options { connect_timeout: CONNECT_TIMEOUT, ..Options::default() };
    let client = Client::new(options).map_err(failed)?;

    let mut outgoing = client.request(request.method, request.url).body(request.body);
    for (name, value) in request.headers {
        outgoing = outgoing.header(name, value);
    }

    // The body of a response is never shown, because some servers repeat the URL in it.
    let response = client.open(outgoing.timeout(RESPONSE_TIMEOUT)).await.map_err(failed)?;
    if response.status().is_success() {
        return Ok(());
    }
    let retry_after_ms = response.retry_after().map(millis);
    Err(DeliveryError::Rejected { status: response.status().as_u16(), retry_after_ms })
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;

    use super::*;

    #[tokio::test]
    async fn rejection_carries_the_delay_that_the_target_asks_for() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let limited = async || (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "90")]);
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(limited)).into_future());

        let request =
            WebhookRequest { method: Method::POST, url, headers: Vec::new(), body: "down".into() };
        let rejection = DeliveryError::Rejected { status: 429, retry_after_ms: Some(90_000) };
        assert_eq!(send(request).await, Err(rejection));
    }
}
