//! The HTTP client of all cloud drivers. It signs requests, repeats them where that is harmless, and turns
//! refusals into error causes. Its token is read when first needed, and never logged.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raptor_model::root_cause::innermost;
use raptor_model::text_decoding::{self, is_invisible};
use raptor_sys::http;
use raptor_sys::secret_string::SecretString;
use reqwest::{Method, Url};
use serde_json::Value;
use zeroize::Zeroizing;

use crate::compute::cloud::error::{self, CloudCause, ErrorKind};
use crate::compute::cloud::retry::{self, RetryPolicy, RetryReason};
use crate::compute::cloud::settings::CloudSettings;
use crate::compute::{SecretLookup, private_file};

/// Longest answer to read: a page of the longest lists has some hundred KiB.
const ANSWER_SIZE_MAX: usize = 16 * 1024 * 1024;

const PAGES_MAX: u32 = 500;

/// Longest token: AWS session tokens are the longest, with about 1.5 KiB.
const TOKEN_LENGTH_MAX: u64 = 8 * 1024;

#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) method: Method,
    /// Path below the API's address.
    pub(super) path: String,
    pub(super) query: Vec<(&'static str, String)>,
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: Option<Value>,
    pub(super) is_repeatable: bool,
}

impl Request {
    fn new(method: Method, path: impl Into<String>, is_repeatable: bool) -> Self {
        let (query, headers) = (Vec::new(), Vec::new());
        Self { method, path: path.into(), query, headers, body: None, is_repeatable }
    }

    pub(super) fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path, true)
    }

    pub(super) fn delete(path: impl Into<String>) -> Self {
        Self::new(Method::DELETE, path, true)
    }

    /// Creates something: repeating it may create two.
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

    /// Method and path, for people.
    fn title(&self) -> String {
        format!("{} {}", self.method, self.path)
    }
}

/// How a provider splits lists into pages.
pub(super) struct Paging {
    /// Key of the list in an answer.
    pub(super) items: &'static str,
    /// Parameter for the page.
    pub(super) page: &'static str,
    /// Parameter for the page size, and its highest value.
    pub(super) size: Option<(&'static str, &'static str)>,
    /// Computes the next page from an answer and the page's number.
    pub(super) next: fn(&Value, u32) -> Option<String>,
}

/// Where a provider's token comes from.
pub(super) struct TokenSource {
    pub(super) variables: &'static [&'static str],
    /// Their names, for people.
    pub(super) named: &'static str,
}

/// Client of one provider's API with one token.
pub(super) struct ApiClient {
    base: String,
    source: TokenSource,
    settings: CloudSettings,
    environment: Arc<TokenSources>,
    token: OnceLock<SecretString>,
    http: OnceLock<reqwest::Client>,
    pub(super) policy: RetryPolicy,
}

impl ApiClient {
    /// Uses `settings.api`, or else `api`. Reads and opens nothing yet.
    pub(super) fn new(
        api: &str,
        source: TokenSource,
        settings: CloudSettings,
        environment: Arc<TokenSources>,
        policy: RetryPolicy,
    ) -> Self {
        let base = settings.api.as_deref().unwrap_or(api).trim_end_matches('/').to_owned();
        let (token, http) = (OnceLock::new(), OnceLock::new());
        Self { base, source, settings, environment, token, http, policy }
    }

    pub(super) fn base(&self) -> &str {
        &self.base
    }

    fn token(&self) -> Result<&SecretString, CloudCause> {
        if let Some(known) = self.token.get() {
            return Ok(known);
        }
        let TokenSource { variables, named } = self.source;
        let read = read_token(variables, named, &self.settings, &self.environment)?;
        Ok(self.token.get_or_init(|| read))
    }

    /// Sends a request and returns the answer as JSON.
    pub(super) async fn json(&self, request: Request) -> Result<Value, CloudCause> {
        let token = self.token()?;
        let answer = self
            .send(request.is_repeatable, &request.title(), &|http| {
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
            .await
            .map_err(|cause| redacted(cause, token))?;
        if answer.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&answer).map_err(|error| CloudCause::Answer {
            request: request.title(),
            why: error.to_string(),
        })
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }

    /// Like [`Self::json`]; none when the provider does not know the object.
    pub(super) async fn json_if_exists(
        &self,
        request: Request,
    ) -> Result<Option<Value>, CloudCause> {
        match self.json(request).await {
            Ok(answer) => Ok(Some(answer)),
            Err(CloudCause::Absent { .. }) => Ok(None),
            Err(cause) => Err(cause),
        }
    }

    /// All items of a list, page by page.
    pub(super) async fn all(
        &self,
        request: Request,
        paging: &Paging,
    ) -> Result<Vec<Value>, CloudCause> {
        let mut items = Vec::new();
        let mut page: Option<String> = None;
        for number in 1..=PAGES_MAX {
            let mut asked = request.clone();
            if let Some((key, value)) = paging.size {
                asked = asked.query(key, value);
            }
            if let Some(page) = page {
                asked = asked.query(paging.page, page);
            }
            let title = asked.title();
            let mut answer = self.json(asked).await?;
            let next = (paging.next)(&answer, number);
            let Some(Value::Array(listed)) = answer.get_mut(paging.items).map(Value::take) else {
                let why = format!("it has no list {:?}", paging.items);
                return Err(CloudCause::Answer { request: title, why });
            };
            items.extend(listed);
            match next {
                Some(next) => page = Some(next),
                None => break,
            }
        }
        Ok(items)
    }

    /// Sends the request that `build` creates, and repeats it until it succeeds or cannot succeed.
    pub(super) async fn send(
        &self,
        is_repeatable: bool,
        title: &str,
        build: &(dyn Fn(&reqwest::Client) -> reqwest::RequestBuilder + Send + Sync),
    ) -> Result<Vec<u8>, CloudCause> {
        let http = self.http()?;
        for attempt in 1.. {
            let (reason, cause) = match self.attempt(build(http), title).await {
                Ok(answer) => return Ok(answer),
                Err(missed) => missed,
            };
            match retry::next(&self.policy, reason, is_repeatable, attempt, chance()) {
                Some(wait) => {
                    tracing::debug!(request = title, %cause, ?wait, "asking again");
                    tokio::time::sleep(wait).await;
                }
                None => return Err(cause),
            }
        }
        Err(CloudCause::Unanswered {
            request: title.to_owned(),
            why: "too many attempts".to_owned(),
        })
    }

    async fn attempt(
        &self,
        builder: reqwest::RequestBuilder,
        title: &str,
    ) -> Result<Vec<u8>, (RetryReason, CloudCause)> {
        let sent = builder.timeout(self.policy.answer_timeout).send().await;
        let response = sent.map_err(|error| self.unsent(title, &error))?;
        let status = response.status().as_u16();
        let wait = {
            let header = |name: &str| response.headers().get(name).and_then(|it| it.to_str().ok());
            retry::retry_after(header, http::unix_seconds())
        };
        let body = read_bounded(response).await;
        if (200..300).contains(&status) {
            return body.map_err(|why| {
                (RetryReason::Unknown, CloudCause::Unanswered { request: title.to_owned(), why })
            });
        }
        Err(refused(status, &body.unwrap_or_default(), wait, title))
    }

    /// Only a failed connection proves that the provider did not get the request.
    fn unsent(&self, title: &str, error: &reqwest::Error) -> (RetryReason, CloudCause) {
        let why = words(error);
        if error.is_connect() || error.is_builder() {
            let host = Url::parse(&self.base).ok();
            let host = host.and_then(|url| url.host_str().map(str::to_owned)).unwrap_or_default();
            let reason = if error.is_builder() {
                RetryReason::Refused
            } else {
                RetryReason::NotDone { wait: None }
            };
            return (reason, CloudCause::Unreachable { host, why });
        }
        (RetryReason::Unknown, CloudCause::Unanswered { request: title.to_owned(), why })
    }

    fn http(&self) -> Result<&reqwest::Client, CloudCause> {
        if let Some(known) = self.http.get() {
            return Ok(known);
        }
        let made = http_client(&self.base)
            .map_err(|why| CloudCause::Unreachable { host: self.base.clone(), why })?;
        Ok(self.http.get_or_init(|| made))
    }
}

fn http_client(base: &str) -> Result<reqwest::Client, String> {
    let stays_here = Url::parse(base).is_ok_and(|url| http::is_loopback(&url));
    let builder = http::client(stays_here).map_err(|error| error.to_string())?;
    builder.build().map_err(|error| words(&error))
}

fn refused(
    status: u16,
    body: &[u8],
    wait: Option<Duration>,
    title: &str,
) -> (RetryReason, CloudCause) {
    let message = error::read_error(status, body);
    let (request, message, kind) = (title.to_owned(), message.message, message.kind);
    match kind {
        ErrorKind::Busy => {
            let after = wait.unwrap_or_default();
            (RetryReason::NotDone { wait }, CloudCause::RateLimited { after })
        }
        ErrorKind::Broken => {
            (RetryReason::Unknown, CloudCause::Broken { request, status, message })
        }
        ErrorKind::Unauthorized => (RetryReason::Refused, CloudCause::Unauthorized { message }),
        ErrorKind::Quota => (RetryReason::Refused, CloudCause::Quota { message }),
        ErrorKind::SoldOut => (RetryReason::Refused, CloudCause::SoldOut { message }),
        ErrorKind::Absent => (RetryReason::Refused, CloudCause::Absent { request, message }),
        ErrorKind::Taken => (RetryReason::Refused, CloudCause::Taken { message }),
        ErrorKind::Refused => {
            (RetryReason::Refused, CloudCause::Refused { request, status, message })
        }
    }
}

async fn read_bounded(mut response: reqwest::Response) -> Result<Vec<u8>, String> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| words(&error))? {
        if body.len() + chunk.len() > ANSWER_SIZE_MAX {
            return Err("the answer is too large".to_owned());
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// An error and its causes in one line, without the address: its query may contain secrets.
fn words(error: &reqwest::Error) -> String {
    if error.is_timeout() { "it timed out".to_owned() } else { error::one_line(&innermost(error)) }
}

/// Removes the token from an error: the provider may have repeated it, and errors are logged.
fn redacted(cause: CloudCause, token: &SecretString) -> CloudCause {
    let clean = |message: String| token.redact(&message);
    match cause {
        CloudCause::Unauthorized { message } => {
            CloudCause::Unauthorized { message: clean(message) }
        }
        CloudCause::Quota { message } => CloudCause::Quota { message: clean(message) },
        CloudCause::SoldOut { message } => CloudCause::SoldOut { message: clean(message) },
        CloudCause::Taken { message } => CloudCause::Taken { message: clean(message) },
        CloudCause::Absent { request, message } => {
            CloudCause::Absent { request, message: clean(message) }
        }
        CloudCause::Broken { request, status, message } => {
            CloudCause::Broken { request, status, message: clean(message) }
        }
        CloudCause::Refused { request, status, message } => {
            CloudCause::Refused { request, status, message: clean(message) }
        }
        other => other,
    }
}

/// A number in 0..1.
fn chance() -> f64 {
    let mut byte = [0; 1];
    // Without randomness, all clients wait equally long: slower, but correct.
    let _ = getrandom::fill(&mut byte);
    f64::from(byte[0]) / 256.0
}

/// Looks up an environment variable.
type VariableLookup = Box<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// Sources of tokens other than files.
pub(super) struct TokenSources {
    variables: VariableLookup,
    secrets: SecretLookup,
}

impl TokenSources {
    /// Uses variables by name, and the cluster's secrets.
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

/// The token in the first of `variables` that is set, or else the one in `settings`.
pub(super) fn read_token(
    variables: &[&str],
    named: &'static str,
    settings: &CloudSettings,
    environment: &TokenSources,
) -> Result<SecretString, CloudCause> {
    for name in variables {
        if let Some(secret) = token_variable(name, environment)? {
            return Ok(secret);
        }
    }
    stored_token(named, settings, environment, 1)
}

/// The secret in an environment variable; none if it is empty or not set.
pub(super) fn token_variable(
    name: &str,
    environment: &TokenSources,
) -> Result<Option<SecretString>, CloudCause> {
    let given = environment.variable(name).map(Zeroizing::new);
    let Some(text) = given.filter(|text| !text.chars().all(is_invisible)) else { return Ok(None) };
    let refuse = |why| CloudCause::TokenVariable { variable: name.to_owned(), why };
    text_decoding::token(&text, 1).map(|token| Some(SecretString::new(token))).map_err(refuse)
}

/// The secret or file that `settings` name, with at most `words` words.
pub(super) fn stored_token(
    named: &'static str,
    settings: &CloudSettings,
    environment: &TokenSources,
    words: usize,
) -> Result<SecretString, CloudCause> {
    match (&settings.token_secret, &settings.token_file) {
        (Some(name), _) => {
            let refuse = |why| CloudCause::TokenSecret { name: name.clone(), why };
            let text = (environment.secrets)(name).map_err(refuse)?;
            text_decoding::token(&text, words).map(SecretString::new).map_err(refuse)
        }
        (None, Some(file)) => read_token_file(file, words),
        (None, None) => Err(CloudCause::NoToken { variables: named }),
    }
}

/// Reads a file that nobody else may read.
fn read_token_file(path: &Path, words: usize) -> Result<SecretString, CloudCause> {
    let refuse = |why: String| CloudCause::TokenFile { path: path.to_owned(), why };
    let text = private_file::read(path, TOKEN_LENGTH_MAX).map_err(refuse)?;
    text_decoding::token(&text, words).map(SecretString::new).map_err(refuse)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::sync::Arc;

    use super::*;

    fn environment(variable: Option<&'static str>) -> TokenSources {
        let secrets: SecretLookup = Arc::new(|name| match name {
            "token" => Ok(Zeroizing::new("from-secret\n".to_owned())),
            _ => Err("there is no such secret".to_owned()),
        });
        TokenSources::new(move |name| variable.filter(|_| name == "T").map(str::to_owned), secrets)
    }

    #[test]
    fn token_is_read_from_the_environment_then_the_secret_then_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("token");
        fs::write(&file, " from-file\n").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        let settings = |secret: Option<&str>, file: Option<&Path>| CloudSettings {
            token_secret: secret.map(str::to_owned),
            token_file: file.map(Path::to_owned),
            ..CloudSettings::default()
        };
        let (both, only_file) = (settings(Some("token"), Some(&file)), settings(None, Some(&file)));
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
        assert_eq!(error, "cannot use the secret \"x\": there is no such secret");
    }

    #[test]
    fn token_file_that_is_empty_or_readable_by_others_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("token");
        fs::write(&file, "secret").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
        let error = read_token_file(&file, 1).unwrap_err().to_string();
        assert!(error.contains("mode 0640, expected 0600") && !error.contains("secret"), "{error}");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(&file, "\n").unwrap();
        assert!(read_token_file(&file, 1).unwrap_err().to_string().contains("it is empty"));
        assert!(read_token_file(&folder.path().join("none"), 1).is_err());
    }

    #[test]
    fn secret_is_hidden_in_debug_output_and_messages() {
        let secret = SecretString::new("hunter2");
        assert_eq!(format!("{secret:?}"), "SecretString");
        assert_eq!(secret.redact("token hunter2 is wrong"), "token [secret] is wrong");
    }
}
