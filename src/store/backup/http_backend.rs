//! The backup targets that use plain HTTP (`PUT`, `GET`, `DELETE`), `WebDAV` or `CouchDB`.
//!
//! They follow no redirects, and send credentials only over TLS or to the local host.

use async_trait::async_trait;
use raptor_model::display::printable_prefix;
use raptor_sys::http::{self, Client, Options, Response};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, RequestBuilder, StatusCode, Url};
use serde_json::{Value, json};

use crate::backup::BackupTargetError;
use crate::backup::backend::{BackupBackend, Credentials, with_scheme};
use crate::backup::catalog::ARCHIVE_SIZE_MAX;

/// The maximum number of characters that are shown of a server's error message.
const MESSAGE_LENGTH_MAX: usize = 200;

/// Returns a client for a backup target.
pub(super) fn client() -> Result<Client, http::Error> {
    Client::new(Options { body_bytes_max: ARCHIVE_SIZE_MAX, ..Options::default() })
}

/// Describes a response with an error status. Includes the server's message, unless that is a web
/// page.
pub(super) fn describe_failure(response: &Response) -> String {
    let failure = format!("the server responded with {}", response.status);
    if response.status == StatusCode::PAYLOAD_TOO_LARGE {
        return format!("{failure}; raise its limit for uploads (`client_max_body_size` in nginx)");
    }

    let kind = response.headers.get(CONTENT_TYPE);
    let is_page = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"));
    let message = printable_prefix(&String::from_utf8_lossy(&response.body), MESSAGE_LENGTH_MAX);
    if is_page || message.trim().is_empty() { failure } else { format!("{failure}: {message}") }
}

/// The connection to one directory on an HTTP server.
struct HttpBackend {
    http: Client,
    base: Url,
    credentials: Option<Credentials>,
}

impl HttpBackend {
    /// Creates a client for the directory at `base`. Fails if credentials would be sent to another
    /// host without TLS.
    fn open(mut base: Url, credentials: Option<Credentials>) -> Result<Self, BackupTargetError> {
        if !base.path().ends_with('/') {
            base.set_path(&format!("{}/", base.path()));
        }
        let reject = |why: String| BackupTargetError::new(base.as_str(), "use this address", why);
        if credentials.is_some() && base.scheme() != "https" && !http::is_loopback(&base) {
            return Err(reject(
                "credentials are only sent over TLS: use an https:// address".to_owned(),
            ));
        }

        let http = client().map_err(|error| reject(error.to_string()))?;
        Ok(Self { http, base, credentials })
    }

    fn url(&self, name: &str) -> Result<Url, BackupTargetError> {
        self.base.join(name).map_err(|error| self.target_error(name, error.to_string()))
    }

    fn target_error(&self, step: &str, why: impl Into<String>) -> BackupTargetError {
        BackupTargetError::new(self.base.as_str(), step, why)
    }

    /// Starts a request that carries the credentials, either for basic authentication or as a
    /// bearer token.
    fn authenticated_request(&self, method: Method, url: Url) -> RequestBuilder {
        let builder = self.http.request(method, url);
        match &self.credentials {
            None => builder,
            Some(credentials) => match credentials.user_and_password() {
                Some((user, password)) => builder.basic_auth(user, Some(password)),
                None => builder.bearer_auth(credentials.reveal()),
            },
        }
    }

    /// Sends a request without a body, and returns the whole response even if it has an error
    /// status. `step` names the operation in errors.
    async fn send(
        &self,
        step: &str,
        method: Method,
        url: Url,
    ) -> Result<Response, BackupTargetError> {
        self.send_with(step, || self.authenticated_request(method.clone(), url.clone())).await
    }

    /// Like [`Self::send`], for the request that `build` creates.
    async fn send_with(
        &self,
        step: &str,
        build: impl Fn() -> RequestBuilder,
    ) -> Result<Response, BackupTargetError> {
        self.http.send(build).await.map_err(|error| self.target_error(step, error.to_string()))
    }

    /// Returns the body of a successful response, or else an error with the server's message.
    fn success_body(&self, step: &str, response: Response) -> Result<Vec<u8>, BackupTargetError> {
        if response.status.is_success() {
            Ok(response.body)
        } else {
            Err(self.status_error(step, &response))
        }
    }

    /// Builds the error for a response with an error status.
    fn status_error(&self, step: &str, response: &Response) -> BackupTargetError {
        self.target_error(step, describe_failure(response))
    }
}

/// The statuses with which servers reject a file in a missing directory: 409 as RFC 4918 demands,
/// and 404, 403 or 500 (nginx) in practice.
const MISSING_DIRECTORY: [StatusCode; 4] = [
    StatusCode::CONFLICT,
    StatusCode::NOT_FOUND,
    StatusCode::FORBIDDEN,
    StatusCode::INTERNAL_SERVER_ERROR,
];

/// A backup target on a plain HTTP server, or on a `WebDAV` server (RFC 4918), where directories
/// must be created first.
pub(super) struct WebDav {
    web: HttpBackend,
    creates_directories: bool,
}

impl WebDav {
    /// Opens a target on a plain HTTP server.
    pub(super) fn plain(
        url: Url,
        credentials: Option<Credentials>,
    ) -> Result<Self, BackupTargetError> {
        Ok(Self { web: HttpBackend::open(url, credentials)?, creates_directories: false })
    }

    /// Opens the `WebDAV` target at a `webdav://` URL, or at a `webdavs://` URL for TLS.
    pub(super) fn open(
        url: &Url,
        credentials: Option<Credentials>,
    ) -> Result<Self, BackupTargetError> {
        let web = HttpBackend::open(with_scheme(url, url.scheme() == "webdavs")?, credentials)?;
        Ok(Self { web, creates_directories: true })
    }

    /// Makes one attempt to upload a file. If its directory seems to be missing, creates the
    /// directory and uploads the file again.
    async fn upload(&self, url: &Url, bytes: &[u8]) -> Result<Response, http::Error> {
        let put = || self.web.authenticated_request(Method::PUT, url.clone()).body(bytes.to_vec());
        let response = self.web.http.send_once(put()).await?;
        if !self.creates_directories || !MISSING_DIRECTORY.contains(&response.status) {
            return Ok(response);
        }

        // Error statuses are ignored, because the directories may already exist.
        for (end, _) in url.path().match_indices('/').skip(1) {
            let mut directory = url.clone();
            directory.set_path(&url.path()[..=end]);
            let request = || self.web.authenticated_request(method("MKCOL"), directory.clone());
            self.web.http.send(request).await?;
        }
        self.web.http.send_once(put()).await
    }
}

/// Returns a method of `WebDAV`. Only an invalid `name` would give the default, `GET`.
fn method(name: &'static str) -> Method {
    Method::from_bytes(name.as_bytes()).unwrap_or_default()
}

#[async_trait]
impl BackupBackend for WebDav {
    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupTargetError> {
        let step = format!("read {name}");
        let response = self.web.send(&step, Method::GET, self.web.url(name)?).await?;
        match response.status {
            status if status.is_success() => Ok(Some(response.body)),
            StatusCode::NOT_FOUND | StatusCode::GONE => Ok(None),
            _ => Err(self.web.status_error(&step, &response)),
        }
    }

    async fn put(&self, name: &str, bytes: &[u8]) -> Result<(), BackupTargetError> {
        let step = format!("write {name}");
        let url = self.web.url(name)?;
        let sent = self.web.http.retry(true, || self.upload(&url, bytes)).await;
        let response = sent.map_err(|error| self.web.target_error(&step, error.to_string()))?;
        self.web.success_body(&step, response).map(drop)
    }

    /// Lists the directory with `PROPFIND`, or with `GET` on a plain server, which may respond with
    /// a page of links.
    async fn listing(&self) -> Result<Vec<u8>, BackupTargetError> {
        let step = "list the backups";
        let method = if self.creates_directories { method("PROPFIND") } else { Method::GET };
        let url = self.web.url("./")?;
        let request =
            || self.web.authenticated_request(method.clone(), url.clone()).header("depth", "1");
        let response = self.web.send_with(step, request).await?;
        self.web.success_body(step, response)
    }

    async fn delete(&self, name: &str) -> Result<(), BackupTargetError> {
        let step = format!("remove {name}");
        let response = self.web.send(&step, Method::DELETE, self.web.url(name)?).await?;
        match response.status {
            status if status.is_success() => Ok(()),
            StatusCode::NOT_FOUND | StatusCode::GONE => Ok(()),
            _ => Err(self.web.status_error(&step, &response)),
        }
    }
}

const ATTACHMENT: &str = "archive";

/// A backup target in a `CouchDB` database. Each file is the attachment of its own `CouchDB`
/// document.
pub(super) struct CouchDb(HttpBackend);

impl CouchDb {
    /// Opens the database at `couchdb://HOST:PORT/DATABASE`, or at a `couchdbs://` URL for TLS.
    pub(super) fn open(
        url: &Url,
        credentials: Option<Credentials>,
    ) -> Result<Self, BackupTargetError> {
        HttpBackend::open(with_scheme(url, url.scheme() == "couchdbs")?, credentials).map(Self)
    }

    /// Returns the URL of the `CouchDB` document `name`, followed by `rest`. Slashes in `name` are
    /// escaped, because a slash would start the name of an attachment.
    fn document(&self, name: &str, rest: &str) -> Result<Url, BackupTargetError> {
        self.0.url(&(name.replace('/', "%2F") + rest))
    }

    /// Fetches the current revision of a `CouchDB` document, which every change must include.
    /// Returns `None` if the document does not exist.
    async fn revision(&self, step: &str, name: &str) -> Result<Option<String>, BackupTargetError> {
        let response = self.0.send(step, Method::GET, self.document(name, "")?).await?;
        match response.status {
            StatusCode::NOT_FOUND => Ok(None),
            status if status.is_success() => {
                let document: Value = serde_json::from_slice(&response.body).unwrap_or_default();
                let revision = document["_rev"].as_str().map(str::to_owned);
                revision
                    .map(Some)
                    .ok_or_else(|| self.0.target_error(step, "the response has no revision"))
            }
            _ => Err(self.0.status_error(step, &response)),
        }
    }
}

#[async_trait]
impl BackupBackend for CouchDb {
    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupTargetError> {
        let step = format!("read {name}");
        let url = self.document(name, &format!("/{ATTACHMENT}"))?;
        let response = self.0.send(&step, Method::GET, url).await?;
        match response.status {
            status if status.is_success() => Ok(Some(response.body)),
            StatusCode::NOT_FOUND => Ok(None),
            _ => Err(self.0.status_error(&step, &response)),
        }
    }

    async fn put(&self, name: &str, bytes: &[u8]) -> Result<(), BackupTargetError> {
        let step = format!("write {name}");
        let mut document = json!({ "_attachments": { ATTACHMENT: {
                "content_type": "application/octet-stream",
                "data": data_encoding::BASE64.encode(bytes),
            } } });
        if let Some(revision) = self.revision(&step, name).await? {
            document["_rev"] = revision.into();
        }
        let url = self.document(name, "")?;
        let request = || self.0.authenticated_request(Method::PUT, url.clone()).json(&document);
        let response = self.0.send_with(&step, request).await?;

        // If only the response to an attempt was lost, the retry conflicts with that attempt.
        if response.status == StatusCode::CONFLICT
            && self.get(name).await?.as_deref() == Some(bytes)
        {
            return Ok(());
        }
        self.0.success_body(&step, response).map(drop)
    }

    async fn listing(&self) -> Result<Vec<u8>, BackupTargetError> {
        let step = "list the backups";
        let response = self.0.send(step, Method::GET, self.0.url("_all_docs")?).await?;
        self.0.success_body(step, response)
    }

    async fn delete(&self, name: &str) -> Result<(), BackupTargetError> {
        let step = format!("remove {name}");
        let Some(revision) = self.revision(&step, name).await? else { return Ok(()) };
        let mut url = self.document(name, "")?;
        url.query_pairs_mut().append_pair("rev", &revision);
        let response = self.0.send(&step, Method::DELETE, url).await?;
        let is_gone = response.status.is_success() || response.status == StatusCode::NOT_FOUND;
        if is_gone { Ok(()) } else { Err(self.0.status_error(&step, &response)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_shows_a_message_but_no_web_page() {
        let describe = |status: StatusCode, kind: &str, body: &str| {
            let headers = [(CONTENT_TYPE, kind.parse().unwrap())].into_iter().collect();
            describe_failure(&Response { status, headers, body: body.into() })
        };

        let page = describe(StatusCode::UNAUTHORIZED, "text/html; charset=utf-8", "<html>");
        assert_eq!(page, "the server responded with 401 Unauthorized");
        assert!(describe(StatusCode::FORBIDDEN, "text/plain", "no quota").ends_with(": no quota"));
        let too_large = describe(StatusCode::PAYLOAD_TOO_LARGE, "text/html", "<html>");
        assert!(too_large.ends_with("(`client_max_body_size` in nginx)"), "{too_large}");
    }
}
