//! The backup targets that use HTTP: plain HTTP (`PUT`, `GET`, `DELETE`), `WebDAV`, `CouchDB` and
//! S3.
//!
//! Their client has a timeout and a size limit, follows no redirects, and sends credentials only
//! over TLS or to the local host. Requests to S3, at Amazon or a compatible service, are signed
//! with `SigV4`: <https://docs.aws.amazon.com/AmazonS3/latest/API/Welcome.html>

use std::time::Duration;

use async_trait::async_trait;
use raptor_model::display::printable_prefix;
use raptor_model::root_cause::innermost_message;
use raptor_sys::http;
use raptor_sys::secret_string::SecretString;
use raptor_sys::sigv4::{self, SignableRequest};
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url};
use serde_json::{Value, json};

use crate::backup::BackupTargetError;
use crate::backup::backend::{BackupBackend, Credentials, with_scheme};
use crate::backup::catalog::ARCHIVE_SIZE_MAX;

/// The time without any received data after which a connection counts as broken.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum number of characters that are shown of a server's error message.
const MESSAGE_LENGTH_MAX: usize = 200;

/// An HTTP client for one backup target, which all HTTP-based protocols share.
pub(super) struct HttpBackend {
    http: Client,
    base: Url,
    credentials: Option<Credentials>,
}

pub(super) struct HttpResponse {
    pub(super) status: StatusCode,
    pub(super) body: Vec<u8>,
}

impl HttpBackend {
    /// Creates a client for the directory at `base`. Fails if credentials would be sent to another
    /// host without TLS.
    pub(super) fn open(
        mut base: Url,
        credentials: Option<Credentials>,
    ) -> Result<Self, BackupTargetError> {
        if !base.path().ends_with('/') {
            base.set_path(&format!("{}/", base.path()));
        }
        let reject = |why: String| BackupTargetError::new(base.as_str(), "use this address", why);
        let is_local = http::is_loopback(&base);
        if credentials.is_some() && base.scheme() != "https" && !is_local {
            return Err(reject(
                "credentials are only sent over TLS: use an https:// address".to_owned(),
            ));
        }

        let builder = http::client_builder(is_local).map_err(|error| reject(error.to_string()))?;
        let builder = builder.read_timeout(READ_TIMEOUT);
        let http = builder.build().map_err(|error| reject(error.to_string()))?;
        Ok(Self { http, base, credentials })
    }

    /// Returns the target's address, for error messages.
    pub(super) fn display_address(&self) -> &str {
        self.base.as_str()
    }

    pub(super) fn url(&self, name: &str) -> Result<Url, BackupTargetError> {
        self.base.join(name).map_err(|error| self.target_error(name, error.to_string()))
    }

    pub(super) fn target_error(&self, step: &str, why: impl Into<String>) -> BackupTargetError {
        BackupTargetError::new(self.display_address(), step, why)
    }

    /// Starts a request that carries the credentials, either for basic authentication or as a
    /// bearer token.
    pub(super) fn authenticated_request(&self, method: Method, url: Url) -> RequestBuilder {
        let builder = self.http.request(method, url);
        match &self.credentials {
            None => builder,
            Some(credentials) => match credentials.user_and_password() {
                Some((user, password)) => builder.basic_auth(user, Some(password)),
                None => builder.bearer_auth(credentials.reveal()),
            },
        }
    }

    /// Sends a request, and returns the whole response even if it has an error status. `step` names
    /// the operation in errors.
    pub(super) async fn send(
        &self,
        step: &str,
        request: RequestBuilder,
    ) -> Result<HttpResponse, BackupTargetError> {
        let failed = |error: reqwest::Error| {
            self.target_error(step, innermost_message(&error.without_url()))
        };
        let response = request.send().await.map_err(failed)?;
        let status = response.status();
        let body = self.body(step, response).await?;
        Ok(HttpResponse { status, body })
    }

    async fn body(&self, step: &str, mut response: Response) -> Result<Vec<u8>, BackupTargetError> {
        let mut body = Vec::new();
        loop {
            let chunk = response.chunk().await;
            match chunk
                .map_err(|error| self.target_error(step, innermost_message(&error.without_url())))?
            {
                None => return Ok(body),
                Some(chunk) => body.extend_from_slice(&chunk),
            }
            if u64::try_from(body.len()).unwrap_or(u64::MAX) > ARCHIVE_SIZE_MAX {
                return Err(self.target_error(step, "the response is too large"));
            }
        }
    }

    /// Returns the body of a successful response, or else an error with the server's message.
    pub(super) fn success_body(
        &self,
        step: &str,
        response: HttpResponse,
    ) -> Result<Vec<u8>, BackupTargetError> {
        if response.status.is_success() {
            Ok(response.body)
        } else {
            Err(self.status_error(step, &response))
        }
    }

    /// Builds the error for a response with an error status.
    pub(super) fn status_error(&self, step: &str, response: &HttpResponse) -> BackupTargetError {
        let message =
            printable_prefix(&String::from_utf8_lossy(&response.body), MESSAGE_LENGTH_MAX);
        let detail = if message.trim().is_empty() { String::new() } else { format!(": {message}") };
        self.target_error(step, format!("the server responded with {}{detail}", response.status))
    }
}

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

    /// Creates the directory of the file `name`, and its parents. Error statuses are ignored,
    /// because the directories may already exist.
    async fn create_directories(&self, step: &str, name: &str) -> Result<(), BackupTargetError> {
        let place = self.web.url(name.rsplit_once('/').map_or("./", |(directory, _)| directory))?;
        let mut path = String::from("/");
        for part in place.path().split('/').filter(|part| !part.is_empty()) {
            path.push_str(part);
            path.push('/');
            let mut url = place.clone();
            url.set_path(&path);
            let method = Method::from_bytes(b"MKCOL")
                .map_err(|error| self.web.target_error(step, error.to_string()))?;
            self.web.send(step, self.web.authenticated_request(method, url)).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl BackupBackend for WebDav {
    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupTargetError> {
        let step = format!("read {name}");
        let request = self.web.authenticated_request(Method::GET, self.web.url(name)?);
        let response = self.web.send(&step, request).await?;
        match response.status {
            status if status.is_success() => Ok(Some(response.body)),
            StatusCode::NOT_FOUND | StatusCode::GONE => Ok(None),
            _ => Err(self.web.status_error(&step, &response)),
        }
    }

    async fn put(&self, name: &str, bytes: &[u8]) -> Result<(), BackupTargetError> {
        let step = format!("write {name}");
        let url = self.web.url(name)?;
        let put = || self.web.authenticated_request(Method::PUT, url.clone()).body(bytes.to_vec());
        let mut response = self.web.send(&step, put()).await?;
        let lacks_directory =
            [StatusCode::CONFLICT, StatusCode::NOT_FOUND].contains(&response.status);
        if lacks_directory && self.creates_directories {
            self.create_directories(&step, name).await?;
            response = self.web.send(&step, put()).await?;
        }
        self.web.success_body(&step, response).map(drop)
    }

    /// Lists the directory with `PROPFIND`, or with `GET` on a plain server, which may respond with
    /// a page of links.
    async fn listing(&self) -> Result<Vec<u8>, BackupTargetError> {
        let step = "list the backups";
        let method = if self.creates_directories { &b"PROPFIND"[..] } else { b"GET" };
        let method = Method::from_bytes(method)
            .map_err(|error| self.web.target_error(step, error.to_string()))?;
        let request =
            self.web.authenticated_request(method, self.web.url("./")?).header("depth", "1");
        let response = self.web.send(step, request).await?;
        self.web.success_body(step, response)
    }

    async fn delete(&self, name: &str) -> Result<(), BackupTargetError> {
        let step = format!("remove {name}");
        let request = self.web.authenticated_request(Method::DELETE, self.web.url(name)?);
        let response = self.web.send(&step, request).await?;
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
        let request = self.0.authenticated_request(Method::GET, self.document(name, "")?);
        let response = self.0.send(step, request).await?;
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
        let response = self.0.send(&step, self.0.authenticated_request(Method::GET, url)).await?;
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
        let request =
            self.0.authenticated_request(Method::PUT, self.document(name, "")?).json(&document);
        let response = self.0.send(&step, request).await?;
        self.0.success_body(&step, response).map(drop)
    }

    async fn listing(&self) -> Result<Vec<u8>, BackupTargetError> {
        let step = "list the backups";
        let request = self.0.authenticated_request(Method::GET, self.0.url("_all_docs")?);
        let response = self.0.send(step, request).await?;
        self.0.success_body(step, response)
    }

    async fn delete(&self, name: &str) -> Result<(), BackupTargetError> {
        let step = format!("remove {name}");
        let Some(revision) = self.revision(&step, name).await? else { return Ok(()) };
        let mut url = self.document(name, "")?;
        url.query_pairs_mut().append_pair("rev", &revision);
        let response =
            self.0.send(&step, self.0.authenticated_request(Method::DELETE, url)).await?;
        let is_gone = response.status.is_success() || response.status == StatusCode::NOT_FOUND;
        if is_gone { Ok(()) } else { Err(self.0.status_error(&step, &response)) }
    }
}

const REGION_DEFAULT: &str = "us-east-1";

/// The maximum number of pages in a listing, in case a server never sends the last page. A page has
/// up to 1,000 names, or about 300 KB.
const LISTING_PAGES_MAX: usize = 1000;
const LISTING_SIZE_MAX: usize = 64 << 20;

/// Returns the token that requests the next page of a listing, or `None` for the last page.
fn continuation_token(page: &[u8]) -> Option<String> {
    let page = String::from_utf8_lossy(page);
    let (_, rest) = page.split_once("<NextContinuationToken>")?;
    let (escaped, _) = rest.split_once('<')?;
    if escaped.is_empty() {
        return None;
    }

    // Some compatible services use the name of a file as the token.
    let mut token = escaped.to_owned();
    for (entity, text) in
        [("&lt;", "<"), ("&gt;", ">"), ("&quot;", "\""), ("&apos;", "'"), ("&amp;", "&")]
    {
        token = token.replace(entity, text);
    }
    Some(token)
}

/// Percent-encodes everything except letters, digits and `-._~`, as `SigV4` requires.
fn uri_encode(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            encoded.push(byte.into());
        } else {
            encoded.push('%');
            data_encoding::HEXUPPER.encode_append(&[byte], &mut encoded);
        }
    }
    encoded
}

/// A backup target in a bucket of Amazon S3 or of a compatible service.
pub(super) struct S3 {
    web: HttpBackend,
    bucket: Url,
    /// The prefix of the object names in the bucket: the target's directory with a trailing slash,
    /// or empty.
    prefix: String,
    region: String,
    credentials: sigv4::Credentials,
}

impl S3 {
    /// Opens the target at `s3://BUCKET/DIRECTORY?region=R&endpoint=https://HOST`. The default
    /// endpoint is Amazon's.
    pub(super) fn open(
        url: &Url,
        credentials: Option<&Credentials>,
    ) -> Result<Self, BackupTargetError> {
        let reject = |why: &str| BackupTargetError::new(url.as_str(), "use this address", why);
        let bucket = url.host_str().filter(|bucket| !bucket.is_empty());
        let bucket = bucket.ok_or_else(|| reject("it has no bucket"))?;

        let mut region = REGION_DEFAULT.to_owned();
        let mut endpoint = None;
        for (key, value) in url.query_pairs() {
            match key.as_ref() {
                "region" => region = value.into_owned(),
                "endpoint" => endpoint = Some(value.into_owned()),
                _ => {
                    return Err(reject(
                        "only region=... and endpoint=... are allowed after the `?`",
                    ));
                }
            }
        }

        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let directory = url.path().trim_matches('/');
        let parse = |text: &str| {
            Url::parse(text.trim_end_matches('/')).map_err(|error| reject(&error.to_string()))
        };
        let bucket_url = parse(&format!("{}/{bucket}", endpoint.trim_end_matches('/')))?;
        let base = parse(&format!("{bucket_url}/{directory}"))?;
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte);
        if !base.path().bytes().all(is_plain) {
            return Err(reject(
                "bucket and directory may contain only letters, digits and - . _ ~",
            ));
        }

        let mut words = credentials.map_or_default(Credentials::reveal).split_whitespace();
        let (Some(id), Some(secret)) = (words.next(), words.next()) else {
            return Err(reject(
                "it needs credentials: a key's id and its secret, separated by a space",
            ));
        };
        let credentials = sigv4::Credentials {
            access_key_id: id.to_owned(),
            secret: SecretString::new(secret),
            session_token: words.next().map(SecretString::new),
        };

        let prefix = if directory.is_empty() { String::new() } else { format!("{directory}/") };
        Ok(Self {
            web: HttpBackend::open(base, None)?,
            bucket: bucket_url,
            prefix,
            region,
            credentials,
        })
    }

    async fn send(
        &self,
        step: &str,
        method: Method,
        name: &str,
        body: &[u8],
    ) -> Result<HttpResponse, BackupTargetError> {
        self.send_to(step, method, self.web.url(name)?, body).await
    }

    async fn send_to(
        &self,
        step: &str,
        method: Method,
        url: Url,
        body: &[u8],
    ) -> Result<HttpResponse, BackupTargetError> {
        let host = http::host_of(&url);
        let date = sigv4::format_amz_date(http::unix_seconds());
        let hash = sigv4::payload_hash(body);
        let mut headers =
            vec![("host", host.as_str()), ("x-amz-content-sha256", &hash), ("x-amz-date", &date)];
        if let Some(token) = &self.credentials.session_token {
            headers.push(("x-amz-security-token", token.reveal()));
        }

        let signed = SignableRequest {
            method: method.as_str(),
            path: url.path(),
            query: url.query().unwrap_or_default(),
            headers: &headers,
            body,
            region: &self.region,
            service: "s3",
            date: &date,
        };
        let authorization = sigv4::authorization_header(&self.credentials, &signed);

        let mut request = self.web.authenticated_request(method, url.clone()).body(body.to_vec());
        for (name, value) in headers.iter().filter(|(name, _)| *name != "host") {
            request = request.header(*name, *value);
        }
        self.web.send(step, request.header("authorization", authorization)).await
    }
}

#[async_trait]
impl BackupBackend for S3 {
    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupTargetError> {
        let step = format!("read {name}");
        let response = self.send(&step, Method::GET, name, &[]).await?;
        match response.status {
            status if status.is_success() => Ok(Some(response.body)),
            StatusCode::NOT_FOUND => Ok(None),
            _ => Err(self.web.status_error(&step, &response)),
        }
    }

    async fn put(&self, name: &str, bytes: &[u8]) -> Result<(), BackupTargetError> {
        let step = format!("write {name}");
        let response = self.send(&step, Method::PUT, name, bytes).await?;
        self.web.success_body(&step, response).map(drop)
    }

    /// Returns the concatenated XML of all pages of `ListObjectsV2`.
    async fn listing(&self) -> Result<Vec<u8>, BackupTargetError> {
        let step = "list the backups";
        // The signature needs the parameters sorted by name.
        let query = format!("delimiter=%2F&list-type=2&prefix={}", uri_encode(&self.prefix));
        let mut url = self.bucket.clone();
        url.set_query(Some(&query));

        let mut listing = Vec::new();
        for _ in 0..LISTING_PAGES_MAX {
            let response = self.send_to(step, Method::GET, url.clone(), &[]).await?;
            let page = self.web.success_body(step, response)?;
            listing.extend_from_slice(&page);

            let Some(token) = continuation_token(&page) else { return Ok(listing) };
            if listing.len() > LISTING_SIZE_MAX {
                break;
            }
            url.set_query(Some(&format!("continuation-token={}&{query}", uri_encode(&token))));
        }
        Err(self.web.target_error(
            step,
            "the listing is too long; give the backups a directory of their own",
        ))
    }

    async fn delete(&self, name: &str) -> Result<(), BackupTargetError> {
        let step = format!("remove {name}");
        let response = self.send(&step, Method::DELETE, name, &[]).await?;
        let is_gone = response.status.is_success() || response.status == StatusCode::NOT_FOUND;
        if is_gone { Ok(()) } else { Err(self.web.status_error(&step, &response)) }
    }
}
