//! The API client of all cloud drivers. It authenticates requests, reads lists page by page, and
//! turns error responses into a [`CloudCause`], which also decides about a retry. The API token is
//! read when it is first needed, and is never logged.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raptor_model::text_decoding::{self, is_invisible};
use raptor_sys::http::{self, Failure, RetryReason};
use raptor_sys::secret_string::SecretString;
use reqwest::{Method, Url};
use serde_json::Value;
use zeroize::Zeroizing;

use crate::compute::cloud::CloudSettings;
use crate::compute::cloud::error::{self, CloudCause, ErrorKind};
use crate::compute::{SecretLookup, private_file};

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
    http: OnceLock<http::Client>,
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
        build: &(dyn Fn(&http::Client) -> reqwest::RequestBuilder + Send + Sync),
    ) -> Result<Vec<u8>, CloudCause> {
        let http = self.http().map_err(|error| self.cause_of(&error, title))?;
        let attempt = || async {
            let response = http.send_once(build(http)).await.map_err(|error| Failure {
                reason: error.retry_reason(),
                error: self.cause_of(&error, title),
            })?;
            if response.status.is_success() {
                Ok(response.body)
            } else {
                Err(classify_error_response(&response, title, secret))
            }
        };
        self.policy.requests.run(is_repeatable, attempt).await
    }

    /// Returns the cause for a request that got no complete response.
    fn cause_of(&self, error: &http::Error, title: &str) -> CloudCause {
        let why = error.to_string();
        if !error.is_unsent() {
            return CloudCause::NoResponse { request: title.to_owned(), why };
        }
        let host = Url::parse(&self.base).ok().and_then(|url| url.host_str().map(str::to_owned));
        CloudCause::Unreachable { host: host.unwrap_or_else(|| self.base.clone()), why }
    }

    fn http(&self) -> Result<&http::Client, http::Error> {
        if let Some(known) = self.http.get() {
            return Ok(known);
        }
        let silence_timeout = self.policy.silence_timeout;
        let made =
            http::Client::new(http::Options { silence_timeout, ..http::Options::default() })?;
        Ok(self.http.get_or_init(|| made))
    }
}

/// Classifies an error response. Its status is not enough to decide about a retry: Hetzner reports a
/// lock with 423, Linode with 400, and EC2 its rate limit with 503.
///
/// Only `Retry-After` sets the delay. Hetzner's `RateLimit-Reset` is the time at which the whole
/// quota is back, although one request returns each second.
fn classify_error_response(
    response: &http::Response,
    title: &str,
    secret: &SecretString,
) -> Failure<CloudCause> {
    let status = response.status.as_u16();
    // The provider may have echoed the token, and errors are logged.
    let body = secret.redact(&String::from_utf8_lossy(&response.body));
    let error::CloudError { kind, message } = error::parse_error_body(status, body.as_bytes());

    let wait = response.retry_after();
    let reason = match kind {
        ErrorKind::Busy => RetryReason::NoEffect { wait },
        ErrorKind::ServerError => RetryReason::Unknown { wait },
        _ => RetryReason::Rejected,
    };
    let request = title.to_owned();
    let error = match kind {
        ErrorKind::Busy => CloudCause::Busy { request, message },
        ErrorKind::ServerError => CloudCause::ServerError { request, status, message },
        ErrorKind::Unauthorized => CloudCause::Unauthorized { message },
        ErrorKind::Forbidden => CloudCause::Forbidden { request, message },
        ErrorKind::Quota => CloudCause::Quota { message },
        ErrorKind::SoldOut => CloudCause::SoldOut { message },
        ErrorKind::NotFound => CloudCause::NotFound { request, message },
        ErrorKind::NameTaken => CloudCause::NameTaken { message },
        ErrorKind::Rejected => CloudCause::Rejected { request, status, message },
    };
    Failure { reason, error }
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
    /// The retries of a single HTTP request.
    pub(super) requests: http::RetryPolicy,
    /// How long a request may go on without any data.
    pub(super) silence_timeout: Duration,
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
            requests: http::RetryPolicy {
                attempts: 6,
                backoff: Duration::from_millis(500),
                ..http::RetryPolicy::default()
            },
            silence_timeout: Duration::from_secs(60),
            poll: Duration::from_secs(2),
            settle: Duration::from_secs(20),
            ready,
            removal: Duration::from_mins(10),
        }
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
}
