//! The HTTP client of all cloud drivers. It authenticates requests, retries them where that is
//! safe, and turns error responses into a [`CloudCause`]. The API token is read when it is first
//! needed, and is never logged.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raptor_model::root_cause::innermost_message;
use raptor_model::text_decoding::{self, is_invisible};
use raptor_model::time::backoff;
use raptor_sys::http;
use raptor_sys::retry::Retryable as _;
use raptor_sys::secret_string::SecretString;
use reqwest::{Method, Url};
use serde_json::Value;
use zeroize::Zeroizing;

use crate::compute::cloud::CloudSettings;
use crate::compute::cloud::error::{self, CloudCause, ErrorKind};
use crate::compute::{SecretLookup, private_file};

/// The maximum size of a response body, in bytes. A page of the longest lists has a few hundred
/// KiB.
const RESPONSE_SIZE_MAX: usize = 16 * 1024 * 1024;

const PAGES_MAX: u32 = 500;

/// The maximum size of a token file, in bytes. AWS session tokens are the longest tokens, with
/// about 1.5 KiB.
const TOKEN_LENGTH_MAX: u64 = 8 * 1024;

/// A request to a provider's JSON API.
#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) method: Method,
    /// The path relative to the base URL of the API, starting with a slash.
    pub(super) path: String,
    pub(super) query: Vec<(&'static str, String)>,
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: Option<Value>,
    /// Whether the request is idempotent, so that it may be sent again if its outcome is unknown.
    pub(super) is_repeatable: bool,
}

impl Request {
    fn new(method: Method, path: impl Into<String>, is_repeatable: bool) -> Self {
        Self {
            method,
            path: path.into(),
            query: Vec::new(),
            headers: Vec::new(),
            body: None,
            is_repeatable,
        }
    }

    pub(super) fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path, true)
    }

    pub(super) fn delete(path: impl Into<String>) -> Self {
        Self::new(Method::DELETE, path, true)
    }

    /// Creates a `POST` request. It is not retried if its outcome is unknown, because that could
    /// create a duplicate.
    pub(super) fn post(path: impl Into<String>, body: Value) -> Self {
        Self { body: Some(body), ..Self::new(Method::POST, path, false) }
    }

    pub(super) fn query(mut self, key: &'static str, value: impl Into<String>) -> Self {
        self.query.push((key, value.into()));
        self
    }

    pub(super) fn header(mut self, key: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((key, value.into()));
        self
    }

    /// Returns the method and the path for use in messages, such as `GET /servers`.
    fn title(&self) -> String {
        format!("{} {}", self.method, self.path)
    }
}

/// Describes how a provider splits a list into pages.
pub(super) struct Paging {
    /// The key in the response under which the items of a page are listed.
    pub(super) items: &'static str,
    /// The query parameter that selects a page, by number or by cursor.
    pub(super) page: &'static str,
    /// The query parameter for the page size and its highest value, or `None` if the size cannot be
    /// chosen.
    pub(super) size: Option<(&'static str, &'static str)>,
    /// Returns the value of `page` for the next page, given a response and its page number, or
    /// `None` at the end.
    pub(super) next: fn(&Value, u32) -> Option<String>,
}

/// The environment variables in which a provider's API token is conventionally stored.
pub(super) struct TokenVariables {
    /// The names of the variables, in the order in which they are tried.
    pub(super) variables: &'static [&'static str],
    /// The text that names these variables in error messages.
    pub(super) named: &'static str,
}

/// An HTTP client for one provider's API, with authentication and retries.
pub(super) struct ApiClient {
    /// The base URL of the API, without a trailing slash.
    base: String,
    source: TokenVariables,
    settings: CloudSettings,
    environment: Arc<TokenSources>,
    token: OnceLock<SecretString>,
    http: OnceLock<reqwest::Client>,
    pub(super) policy: RetryPolicy,
}

impl ApiClient {
    /// Creates a client for the URL `settings.api`, or else `api`. It does not read the token or
    /// connect yet.
    pub(super) fn new(
        api: &str,
        source: TokenVariables,
        settings: CloudSettings,
        environment: Arc<TokenSources>,
        policy: RetryPolicy,
    ) -> Self {
        let base = settings.api.as_deref().unwrap_or(api).trim_end_matches('/').to_owned();
        Self {
            base,
            source,
            settings,
            environment,
            token: OnceLock::new(),
            http: OnceLock::new(),
            policy,
        }
    }

    pub(super) fn base_url(&self) -> &str {
        &self.base
    }

    fn token(&self) -> Result<&SecretString, CloudCause> {
        if let Some(known) = self.token.get() {
            return Ok(known);
        }
        let TokenVariables { variables, named } = self.source;
        let read = read_token(variables, named, &self.settings, &self.environment)?;
        Ok(self.token.get_or_init(|| read))
    }

    /// Sends `request` with the API token, and parses the response as JSON. An empty body becomes
    /// `null`.
    pub(super) async fn send_json(&self, request: Request) -> Result<Value, CloudCause> {
        let token = self.token()?;
        let response = self
            .send(request.is_repeatable, &request.title(), token, &|http| {
                let mut builder = http.request(request.method.clone(), self.url(&request.path));
                builder = builder.query(&request.query).bearer_auth(token.reveal());
                for (key, value) in &request.headers {
                    builder = builder.header(*key, value);
                }
                match &request.body {
                    Some(body) => builder.json(body),
                    None => builder,
                }
            })
            .await?;
        if response.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&response).map_err(|error| CloudCause::InvalidResponse {
            request: request.title(),
            why: error.to_string(),
        })
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }

    /// Sends `request` like [`Self::send_json`], but returns `None` if the provider reports that
    /// the object does not exist.
    pub(super) async fn send_json_if_exists(
        &self,
        request: Request,
    ) -> Result<Option<Value>, CloudCause> {
        match self.send_json(request).await {
            Ok(response) => Ok(Some(response)),
            Err(CloudCause::NotFound { .. }) => Ok(None),
            Err(cause) => Err(cause),
        }
    }

    /// Fetches every page of the list that `request` asks for, and returns all items.
    pub(super) async fn fetch_all_pages(
        &self,
        request: Request,
        paging: &Paging,
    ) -> Result<Vec<Value>, CloudCause> {
        let mut items = Vec::new();
        let mut page: Option<String> = None;
        for number in 1..=PAGES_MAX {
            let mut page_request = request.clone();
            if let Some((key, value)) = paging.size {
                page_request = page_request.query(key, value);
            }
            if let Some(page) = page {
                page_request = page_request.query(paging.page, page);
            }
            let title = page_request.title();
            let mut response = self.send_json(page_request).await?;
            let next = (paging.next)(&response, number);
            let Some(Value::Array(listed)) = response.get_mut(paging.items).map(Value::take) else {
                let why = format!("it has no list {:?}", paging.items);
                return Err(CloudCause::InvalidResponse { request: title, why });
            };
            items.extend(listed);
            match next {
                Some(next) => page = Some(next),
                None => break,
            }
        }
        Ok(items)
    }

    /// Sends the request that `build` creates, retries it according to the policy, and returns the
    /// response body. `title` names the request in messages, from which `secret` is removed.
    pub(super) async fn send(
        &self,
        is_repeatable: bool,
        title: &str,
        secret: &SecretString,
        build: &(dyn Fn(&reqwest::Client) -> reqwest::RequestBuilder + Send + Sync),
    ) -> Result<Vec<u8>, CloudCause> {
        let http = self.http()?;
        let mut attempts = 0;
        // The delay depends on the response, so the backoff iterator is empty and `adjust` supplies
        // each delay.
        (|| self.attempt(build(http), title, secret))
            .retry(std::iter::empty::<Duration>())
            .adjust(|failure, _| {
                attempts += 1;
                retry_delay(&self.policy, failure.reason, is_repeatable, attempts, random_jitter())
            })
            .notify(|FailedAttempt { cause, .. }, wait| {
                tracing::debug!(request = title, %cause, ?wait, "retrying the request");
            })
            .await
            .map_err(|failure| failure.cause)
    }

    /// Sends a request once, and returns the body of a successful response.
    async fn attempt(
        &self,
        builder: reqwest::RequestBuilder,
        title: &str,
        secret: &SecretString,
    ) -> Result<Vec<u8>, FailedAttempt> {
        let sent = builder.timeout(self.policy.response_timeout).send().await;
        let response = sent.map_err(|error| self.classify_send_error(title, &error))?;
        let status = response.status().as_u16();
        let wait = {
            let header =
                |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
            header("retry-after").and_then(|text| text.trim().parse().ok()).map(Duration::from_secs)
        };
        let body = read_bounded(response).await;
        if (200..300).contains(&status) {
            return body.map_err(|error| {
                let why = error.to_string();
                let cause = CloudCause::NoResponse { request: title.to_owned(), why };
                FailedAttempt { reason: RetryReason::Unknown, cause }
            });
        }
        // The provider may have echoed the token, and errors are logged.
        let body = secret.redact(&String::from_utf8_lossy(&body.unwrap_or_default()));
        Err(classify_error_response(status, body.as_bytes(), wait, title))
    }

    /// Classifies a request that got no response. Only a failure to build the request or to connect
    /// proves that the provider has not received it.
    fn classify_send_error(&self, title: &str, error: &reqwest::Error) -> FailedAttempt {
        let why = describe_error(error);
        if error.is_connect() || error.is_builder() {
            let host = Url::parse(&self.base).ok();
            let host = host.and_then(|url| url.host_str().map(str::to_owned)).unwrap_or_default();
            let reason = if error.is_builder() {
                RetryReason::Rejected
            } else {
                RetryReason::NoEffect { wait: None }
            };
            return FailedAttempt { reason, cause: CloudCause::Unreachable { host, why } };
        }

        let cause = CloudCause::NoResponse { request: title.to_owned(), why };
        FailedAttempt { reason: RetryReason::Unknown, cause }
    }

    fn http(&self) -> Result<&reqwest::Client, CloudCause> {
        if let Some(known) = self.http.get() {
            return Ok(known);
        }
        let made = http_client(&self.base)?;
        Ok(self.http.get_or_init(|| made))
    }
}

fn http_client(base: &str) -> Result<reqwest::Client, CloudCause> {
    let unreachable = |why| CloudCause::Unreachable { host: base.to_owned(), why };
    let is_loopback = Url::parse(base).is_ok_and(|url| http::is_loopback(&url));
    let builder =
        http::client_builder(is_loopback).map_err(|error| unreachable(error.to_string()))?;
    builder.build().map_err(|error| unreachable(describe_error(&error)))
}

/// A failed attempt to send a request, with the information that decides about a retry.
struct FailedAttempt {
    reason: RetryReason,
    cause: CloudCause,
}

/// Classifies an error response. `wait` is the delay that its headers ask for, if any.
fn classify_error_response(
    status: u16,
    body: &[u8],
    wait: Option<Duration>,
    title: &str,
) -> FailedAttempt {
    let error::CloudError { kind, message } = error::parse_error_body(status, body);
    let request = title.to_owned();

    let (reason, cause) = match kind {
        ErrorKind::Busy => (RetryReason::NoEffect { wait }, CloudCause::Busy { request, message }),
        ErrorKind::Forbidden => (RetryReason::Rejected, CloudCause::Forbidden { request, message }),
        ErrorKind::ServerError => {
            (RetryReason::Unknown, CloudCause::ServerError { request, status, message })
        }
        ErrorKind::Unauthorized => (RetryReason::Rejected, CloudCause::Unauthorized { message }),
        ErrorKind::Quota => (RetryReason::Rejected, CloudCause::Quota { message }),
        ErrorKind::SoldOut => (RetryReason::Rejected, CloudCause::SoldOut { message }),
        ErrorKind::NotFound => (RetryReason::Rejected, CloudCause::NotFound { request, message }),
        ErrorKind::NameTaken => (RetryReason::Rejected, CloudCause::NameTaken { message }),
        ErrorKind::Rejected => {
            (RetryReason::Rejected, CloudCause::Rejected { request, status, message })
        }
    };
    FailedAttempt { reason, cause }
}

/// The reason why the body of a response cannot be read.
#[derive(Debug, thiserror::Error)]
enum BodyError {
    #[error("{}", describe_error(.0))]
    Transfer(reqwest::Error),
    #[error("the response is too large")]
    TooLarge,
}

async fn read_bounded(mut response: reqwest::Response) -> Result<Vec<u8>, BodyError> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(BodyError::Transfer)? {
        if body.len() + chunk.len() > RESPONSE_SIZE_MAX {
            return Err(BodyError::TooLarge);
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// Describes `error` in one line by its innermost cause. The URL is left out, because its query may
/// contain secrets.
fn describe_error(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        "it timed out".to_owned()
    } else {
        error::one_line(&innermost_message(error))
    }
}

/// Returns a random number that is at least 0 and less than 1.
fn random_jitter() -> f64 {
    let mut byte = [0; 1];
    // Without randomness all clients wait equally long, which is slower but still correct.
    let _ = getrandom::fill(&mut byte);
    f64::from(byte[0]) / 256.0
}

type VariableLookup = Box<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// Provides access to the environment variables and the cluster secrets that may contain an API
/// token.
pub(super) struct TokenSources {
    variables: VariableLookup,
    secrets: SecretLookup,
}

impl TokenSources {
    /// Creates the sources from a function that reads an environment variable, and a lookup of
    /// cluster secrets.
    pub(super) fn new(
        variables: impl Fn(&str) -> Option<String> + Send + Sync + 'static,
        secrets: SecretLookup,
    ) -> Self {
        Self { variables: Box::new(variables), secrets }
    }

    fn variable(&self, name: &str) -> Option<String> {
        (self.variables)(name)
    }
}

/// Returns the token in the first of the environment `variables` that is set, or else in the secret
/// or file that `settings` name. `named` describes the variables in the error message.
pub(super) fn read_token(
    variables: &[&str],
    named: &'static str,
    settings: &CloudSettings,
    environment: &TokenSources,
) -> Result<SecretString, CloudCause> {
    for name in variables {
        if let Some(secret) = token_from_environment(name, environment)? {
            return Ok(secret);
        }
    }
    token_from_secret_or_file(named, settings, environment, 1)
}

/// Returns the token in the environment variable `name`, or `None` if the variable is blank or not
/// set.
pub(super) fn token_from_environment(
    name: &str,
    environment: &TokenSources,
) -> Result<Option<SecretString>, CloudCause> {
    let given = environment.variable(name).map(Zeroizing::new);
    let Some(text) = given.filter(|text| !text.chars().all(is_invisible)) else { return Ok(None) };
    let reject = |why| CloudCause::TokenVariable { variable: name.to_owned(), why };
    text_decoding::parse_access_token(&text, 1)
        .map(|token| Some(SecretString::new(token)))
        .map_err(reject)
}

/// Reads the token from the cluster secret that `settings` name, or else from the file. The token
/// may consist of up to `words` words.
pub(super) fn token_from_secret_or_file(
    named: &'static str,
    settings: &CloudSettings,
    environment: &TokenSources,
    words: usize,
) -> Result<SecretString, CloudCause> {
    match (&settings.token_secret, &settings.token_file) {
        (Some(name), _) => {
            let reject = |why| CloudCause::TokenSecret { name: name.clone(), why };
            let text = (environment.secrets)(name).map_err(|error| reject(error.into()))?;
            let token = text_decoding::parse_access_token(&text, words)
                .map_err(|error| reject(error.into()))?;
            Ok(SecretString::new(token))
        }
        (None, Some(file)) => read_token_file(file, words),
        (None, None) => Err(CloudCause::NoToken { variables: named }),
    }
}

/// Reads a token of up to `words` words from a file that only its owner may access.
fn read_token_file(path: &Path, words: usize) -> Result<SecretString, CloudCause> {
    let reject = |why| CloudCause::TokenFile { path: path.to_owned(), why };
    let text = private_file::read(path, TOKEN_LENGTH_MAX).map_err(|error| reject(error.into()))?;
    let token =
        text_decoding::parse_access_token(&text, words).map_err(|error| reject(error.into()))?;
    Ok(SecretString::new(token))
}

/// The timeouts, retry limits and polling intervals of a cloud driver.
#[derive(Debug, Clone, Copy)]
pub(super) struct RetryPolicy {
    /// The maximum number of attempts for one request, including the first.
    pub(super) attempts: u32,
    /// The delay before the second attempt, which doubles for each further attempt.
    pub(super) backoff: Duration,
    /// The longest delay before a retry. If the provider asks for a longer delay, the request
    /// fails.
    pub(super) wait_max: Duration,
    /// The timeout for a single HTTP request.
    pub(super) response_timeout: Duration,
    /// The interval between two checks of a machine that is being created or destroyed.
    pub(super) poll: Duration,
    /// How long a new machine may take to appear in the provider's lists and under its id.
    pub(super) settle: Duration,
    /// How long a machine may take to start running.
    pub(super) ready: Duration,
    /// How long a machine may take to be destroyed, including the time for which it is locked.
    pub(super) removal: Duration,
}

impl RetryPolicy {
    /// Returns the policy for real providers, in which a machine may take `ready` to start.
    pub(super) fn with_boot_time(ready: Duration) -> Self {
        Self {
            attempts: 6,
            backoff: Duration::from_millis(500),
            wait_max: Duration::from_secs(60),
            response_timeout: Duration::from_secs(60),
            poll: Duration::from_secs(2),
            settle: Duration::from_secs(20),
            ready,
            removal: Duration::from_mins(10),
        }
    }
}

/// The kind of a failed attempt, which decides whether the request may be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryReason {
    /// The request had no effect, because the provider did not receive it or rejected it
    /// temporarily.
    NoEffect {
        /// The delay that the provider asks for before a retry, if it names one.
        wait: Option<Duration>,
    },
    /// The request may have had an effect, because there was no response or the provider failed.
    Unknown,
    /// The request was rejected, and a retry would be rejected too.
    Rejected,
}

/// Returns the delay before the next attempt, or `None` if the request must not be retried.
///
/// `attempt` is the number of the failed attempt, starting at 1, and `jitter` is a random number
/// from 0 to 1. A request that may have succeeded is only retried if it `is_repeatable`.
///
/// The wait is random in the upper half of a doubling interval ("equal jitter", M. Brooker, AWS
/// Architecture Blog 2015), so that clients that failed together do not retry together.
pub(super) fn retry_delay(
    policy: &RetryPolicy,
    reason: RetryReason,
    is_repeatable: bool,
    attempt: u32,
    jitter: f64,
) -> Option<Duration> {
    if attempt >= policy.attempts {
        return None;
    }
    let requested = match reason {
        RetryReason::NoEffect { wait } => wait,
        RetryReason::Unknown if is_repeatable => None,
        RetryReason::Unknown | RetryReason::Rejected => return None,
    };
    let span = backoff(policy.backoff, policy.wait_max, attempt - 1);
    let drawn = span.mul_f64(0.5 + 0.5 * jitter.clamp(0.0, 1.0));
    match requested {
        Some(requested) if requested > policy.wait_max => None,
        Some(requested) => Some(requested.saturating_add(drawn.min(policy.backoff))),
        None => Some(drawn),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::sync::Arc;

    use raptor_store::secrets::SecretReadError;

    use super::*;

    fn environment(variable: Option<&'static str>) -> TokenSources {
        let secrets: SecretLookup = Arc::new(|name| match name {
            "token" => Ok(Zeroizing::new("from-secret\n".to_owned())),
            _ => Err(SecretReadError::Unknown.into()),
        });
        let lookup = move |name: &str| if name == "T" { variable.map(str::to_owned) } else { None };
        TokenSources::new(lookup, secrets)
    }

    #[test]
    fn token_is_read_from_the_environment_then_the_secret_then_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("token");
        fs::write(&file, " from-file\n").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        let settings = |secret: Option<&str>, file: Option<&Path>| CloudSettings {
            token_secret: secret.map(str::to_owned),
            token_file: file.map(Path::to_owned),
            ..CloudSettings::default()
        };
        let both = settings(Some("token"), Some(&file));
        let only_file = settings(None, Some(&file));
        for (variable, settings, expected) in [
            (Some("from-environment\n"), &both, "from-environment"),
            (Some(" "), &both, "from-secret"),
            (None, &both, "from-secret"),
            (None, &only_file, "from-file"),
        ] {
            let found = read_token(&["T"], "T", settings, &environment(variable)).unwrap();
            assert_eq!(found.reveal(), expected);
        }
        let odd = environment(Some("T=from-environment"));
        let error = read_token(&["T"], "T", &both, &odd).unwrap_err().to_string();
        assert!(
            error.starts_with("cannot use the token in T: it starts with a variable name"),
            "{error}"
        );
        let error = read_token(&["T"], "T", &settings(None, None), &environment(None)).unwrap_err();
        assert!(error.to_string().contains("T is not set"), "{error}");
        let error = read_token(&["T"], "T", &settings(Some("x"), Some(&file)), &environment(None));
        let error = error.unwrap_err().to_string();
        assert_eq!(error, "cannot use the secret \"x\": there is no secret with this name");
    }

    #[test]
    fn token_file_that_is_empty_or_readable_by_others_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("token");
        fs::write(&file, "secret").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
        let error = read_token_file(&file, 1).unwrap_err().to_string();
        assert!(error.contains("mode 0640, expected 0600") && !error.contains("secret"), "{error}");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(&file, "\n").unwrap();
        assert!(read_token_file(&file, 1).unwrap_err().to_string().contains("it is empty"));
        assert!(read_token_file(&directory.path().join("none"), 1).is_err());
    }

    #[test]
    fn secret_is_hidden_in_debug_output_and_messages() {
        let secret = SecretString::new("hunter2");
        assert_eq!(format!("{secret:?}"), "SecretString");
        assert_eq!(secret.redact("token hunter2 is wrong"), "token [secret] is wrong");
    }

    fn policy() -> RetryPolicy {
        RetryPolicy::with_boot_time(Duration::from_secs(1))
    }

    #[test]
    fn request_with_unknown_outcome_is_retried_only_if_that_is_safe() {
        assert!(retry_delay(&policy(), RetryReason::Unknown, true, 1, 0.5).is_some());
        assert_eq!(retry_delay(&policy(), RetryReason::Unknown, false, 1, 0.5), None);
        assert!(
            retry_delay(&policy(), RetryReason::NoEffect { wait: None }, false, 1, 0.5).is_some()
        );
        assert_eq!(retry_delay(&policy(), RetryReason::Rejected, true, 1, 0.5), None);
        assert_eq!(
            retry_delay(&policy(), RetryReason::NoEffect { wait: None }, true, 6, 0.5),
            None
        );
    }

    #[test]
    fn retry_delay_doubles_up_to_a_limit_and_is_randomised() {
        let wait = |attempt, jitter| {
            retry_delay(&policy(), RetryReason::Unknown, true, attempt, jitter).unwrap()
        };
        assert_eq!(wait(1, 0.0), Duration::from_millis(250));
        assert_eq!(wait(1, 1.0), Duration::from_millis(500));
        assert_eq!(wait(3, 1.0), Duration::from_secs(2));
        let many = RetryPolicy { attempts: 100, ..policy() };
        let last = retry_delay(&many, RetryReason::Unknown, true, 99, 1.0).unwrap();
        assert_eq!(last, policy().wait_max);
    }

    #[test]
    fn retry_delay_of_the_provider_is_respected_unless_it_is_too_long() {
        let asks_to_wait =
            |seconds| RetryReason::NoEffect { wait: Some(Duration::from_secs(seconds)) };
        let wait = retry_delay(&policy(), asks_to_wait(7), false, 1, 0.0).unwrap();
        assert!((7_000..=7_500).contains(&wait.as_millis()), "{wait:?}");
        assert_eq!(retry_delay(&policy(), asks_to_wait(3_600), false, 1, 0.0), None);
    }
}
