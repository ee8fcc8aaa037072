//! Backup targets that speak HTTP: plain HTTP (`PUT`, `GET`, `DELETE`), `WebDAV`, `CouchDB` and S3. Their
//! client has limits, follows no redirects, and sends credentials only over TLS.
//!
//! Requests to S3, at Amazon or a compatible service, are signed (`SigV4`):
//! <https://docs.aws.amazon.com/AmazonS3/latest/API/Welcome.html>

use std::time::Duration;

use async_trait::async_trait;
use raptor_model::display::printable_prefix;
use raptor_model::root_cause::innermost;
use raptor_sys::http;
use raptor_sys::secret_string::SecretString;
use raptor_sys::sigv4::{self, SignableRequest};
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url};
use serde_json::{Value, json};

use crate::backup::BackupStoreError;
use crate::backup::catalog::ARCHIVE_SIZE_MAX;
use crate::backup::store::{BackupStore, Credentials, with_scheme};

/// Time without any data after which a connection counts as broken.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Longest part of a server's error message to show.
const MESSAGE_LENGTH_MAX: usize = 200;

pub(super) struct HttpStore {
    http: Client,
    base: Url,
    credentials: Option<Credentials>,
}

pub(super) struct HttpAnswer {
    pub(super) status: StatusCode,
    pub(super) body: Vec<u8>,
}

impl HttpStore {
    /// The target at `base`, which is always a folder.
    pub(super) fn open(
        mut base: Url,
        credentials: Option<Credentials>,
    ) -> Result<Self, BackupStoreError> {
        if !base.path().ends_with('/') {
            base.set_path(&format!("{}/", base.path()));
        }
        let refuse = |why: String| BackupStoreError::new(base.as_str(), "use this address", why);
        let is_local = http::is_loopback(&base);
        if credentials.is_some() && base.scheme() != "https" && !is_local {
            return Err(refuse(
                "credentials are only sent over TLS: use an https:// address".to_owned(),
            ));
        }

        let builder = http::client(is_local).map_err(|error| refuse(error.to_string()))?;
        let builder = builder.read_timeout(SILENCE_TIMEOUT);
        let http = builder.build().map_err(|error| refuse(error.to_string()))?;
        Ok(Self { http, base, credentials })
    }

    /// The target, for people.
    pub(super) fn place(&self) -> &str {
        self.base.as_str()
    }

    pub(super) fn url(&self, name: &str) -> Result<Url, BackupStoreError> {
        self.base.join(name).map_err(|error| self.fail(name, error.to_string()))
    }

    pub(super) fn fail(&self, step: &str, why: impl Into<String>) -> BackupStoreError {
        BackupStoreError::new(self.place(), step, why)
    }

    /// A request with the credentials, as a login or as a token.
    pub(super) fn request(&self, method: Method, url: Url) -> RequestBuilder {
        let builder = self.http.request(method, url);
        match &self.credentials {
            None => builder,
            Some(credentials) => match credentials.pair() {
                Some((user, password)) => builder.basic_auth(user, Some(password)),
                None => builder.bearer_auth(credentials.reveal()),
            },
        }
    }

    /// Sends a request and returns the whole answer, whatever its status.
    pub(super) async fn send(
        &self,
        step: &str,
        request: RequestBuilder,
    ) -> Result<HttpAnswer, BackupStoreError> {
        let failed = |error: reqwest::Error| self.fail(step, innermost(&error.without_url()));
        let response = request.send().await.map_err(failed)?;
        let status = response.status();
        let body = self.body(step, response).await?;
        Ok(HttpAnswer { status, body })
    }

    async fn body(&self, step: &str, mut response: Response) -> Result<Vec<u8>, BackupStoreError> {
        let mut body = Vec::new();
        loop {
            let piece = response.chunk().await;
            match piece.map_err(|error| self.fail(step, innermost(&error.without_url())))? {
                None => return Ok(body),
                Some(piece) => body.extend_from_slice(&piece),
            }
            if u64::try_from(body.len()).unwrap_or(u64::MAX) > ARCHIVE_SIZE_MAX {
                return Err(self.fail(step, "the answer is too large"));
            }
        }
    }

    /// The body of a successful answer.
    pub(super) fn accepted(
        &self,
        step: &str,
        answer: HttpAnswer,
    ) -> Result<Vec<u8>, BackupStoreError> {
        if answer.status.is_success() { Ok(answer.body) } else { Err(self.refused(step, &answer)) }
    }

    pub(super) fn refused(&self, step: &str, answer: &HttpAnswer) -> BackupStoreError {
        let message = printable_prefix(&String::from_utf8_lossy(&answer.body), MESSAGE_LENGTH_MAX);
        let detail = if message.trim().is_empty() { String::new() } else { format!(": {message}") };
        self.fail(step, format!("the server answered {}{detail}", answer.status))
    }
}

/// Plain HTTP, or `WebDAV`, which needs folders to be created first (RFC 4918).
pub(super) struct WebDav {
    web: HttpStore,
    makes_folders: bool,
}

impl WebDav {
    pub(super) fn plain(
        url: Url,
        credentials: Option<Credentials>,
    ) -> Result<Self, BackupStoreError> {
        Ok(Self { web: HttpStore::open(url, credentials)?, makes_folders: false })
    }

    /// `webdav://`, and `webdavs://` over TLS.
    pub(super) fn open(
        url: &Url,
        credentials: Option<Credentials>,
    ) -> Result<Self, BackupStoreError> {
        let web = HttpStore::open(with_scheme(url, url.scheme() == "webdavs")?, credentials)?;
        Ok(Self { web, makes_folders: true })
    }

    /// Creates the folder of the file `name` and its parents. Errors about existing ones do not matter.
    async fn make_folders(&self, step: &str, name: &str) -> Result<(), BackupStoreError> {
        let place = self.web.url(name.rsplit_once('/').map_or("./", |(folder, _)| folder))?;
        let mut path = String::from("/");
        for part in place.path().split('/').filter(|part| !part.is_empty()) {
            path.push_str(part);
            path.push('/');
            let mut url = place.clone();
            url.set_path(&path);
            let method = Method::from_bytes(b"MKCOL")
                .map_err(|error| self.web.fail(step, error.to_string()))?;
            self.web.send(step, self.web.request(method, url)).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl BackupStore for WebDav {
    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupStoreError> {
        let step = format!("read {name}");
        let request = self.web.request(Method::GET, self.web.url(name)?);
        let answer = self.web.send(&step, request).await?;
        match answer.status {
            status if status.is_success() => Ok(Some(answer.body)),
            StatusCode::NOT_FOUND | StatusCode::GONE => Ok(None),
            _ => Err(self.web.refused(&step, &answer)),
        }
    }

    async fn put(&self, name: &str, bytes: &[u8]) -> Result<(), BackupStoreError> {
        let step = format!("write {name}");
        let url = self.web.url(name)?;
        let put = || self.web.request(Method::PUT, url.clone()).body(bytes.to_vec());
        let mut answer = self.web.send(&step, put()).await?;
        let lacks_folder = [StatusCode::CONFLICT, StatusCode::NOT_FOUND].contains(&answer.status);
        if lacks_folder && self.makes_folders {
            self.make_folders(&step, name).await?;
            answer = self.web.send(&step, put()).await?;
        }
        self.web.accepted(&step, answer).map(drop)
    }

    /// A plain server may answer with a page of links.
    async fn listing(&self) -> Result<Vec<u8>, BackupStoreError> {
        let step = "list the backups";
        let method = if self.makes_folders { &b"PROPFIND"[..] } else { b"GET" };
        let method =
            Method::from_bytes(method).map_err(|error| self.web.fail(step, error.to_string()))?;
        let request = self.web.request(method, self.web.url("./")?).header("depth", "1");
        let answer = self.web.send(step, request).await?;
        self.web.accepted(step, answer)
    }

    async fn delete(&self, name: &str) -> Result<(), BackupStoreError> {
        let step = format!("remove {name}");
        let request = self.web.request(Method::DELETE, self.web.url(name)?);
        let answer = self.web.send(&step, request).await?;
        match answer.status {
            status if status.is_success() => Ok(()),
            StatusCode::NOT_FOUND | StatusCode::GONE => Ok(()),
            _ => Err(self.web.refused(&step, &answer)),
        }
    }
}

const ATTACHMENT: &str = "archive";

/// A `CouchDB` database: one document for each backup, with the archive as attachment.
pub struct CouchDb(HttpStore);

impl CouchDb {
    /// `couchdb://HOST:PORT/DATABASE`, and `couchdbs://` over TLS.
    pub fn open(url: &Url, credentials: Option<Credentials>) -> Result<Self, BackupStoreError> {
        HttpStore::open(with_scheme(url, url.scheme() == "couchdbs")?, credentials).map(Self)
    }

    /// A slash would begin the name of an attachment.
    fn document(&self, name: &str, rest: &str) -> Result<Url, BackupStoreError> {
        self.0.url(&(name.replace('/', "%2F") + rest))
    }

    /// The revision of a document, which every change must name.
    async fn revision(&self, step: &str, name: &str) -> Result<Option<String>, BackupStoreError> {
        let request = self.0.request(Method::GET, self.document(name, "")?);
        let answer = self.0.send(step, request).await?;
        match answer.status {
            StatusCode::NOT_FOUND => Ok(None),
            status if status.is_success() => {
                let document: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
                let revision = document["_rev"].as_str().map(str::to_owned);
                revision.map(Some).ok_or_else(|| self.0.fail(step, "the answer has no revision"))
            }
            _ => Err(self.0.refused(step, &answer)),
        }
    }
}

#[async_trait]
impl BackupStore for CouchDb {
    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupStoreError> {
        let step = format!("read {name}");
        let url = self.document(name, &format!("/{ATTACHMENT}"))?;
        let answer = self.0.send(&step, self.0.request(Method::GET, url)).await?;
        match answer.status {
            status if status.is_success() => Ok(Some(answer.body)),
            StatusCode::NOT_FOUND => Ok(None),
            _ => Err(self.0.refused(&step, &answer)),
        }
    }

    async fn put(&self, name: &str, bytes: &[u8]) -> Result<(), BackupStoreError> {
        let step = format!("write {name}");
        let mut document = json!({ "_attachments": { ATTACHMENT: {
                "content_type": "application/octet-stream",
                "data": data_encoding::BASE64.encode(bytes),
            } } });
        if let Some(revision) = self.revision(&step, name).await? {
            document["_rev"] = revision.into();
        }
        let request = self.0.request(Method::PUT, self.document(name, "")?).json(&document);
        let answer = self.0.send(&step, request).await?;
        self.0.accepted(&step, answer).map(drop)
    }

    async fn listing(&self) -> Result<Vec<u8>, BackupStoreError> {
        let step = "list the backups";
        let answer = self.0.send(step, self.0.request(Method::GET, self.0.url("_all_docs")?));
        let answer = answer.await?;
        self.0.accepted(step, answer)
    }

    async fn delete(&self, name: &str) -> Result<(), BackupStoreError> {
        let step = format!("remove {name}");
        let Some(revision) = self.revision(&step, name).await? else { return Ok(()) };
        let mut url = self.document(name, "")?;
        url.query_pairs_mut().append_pair("rev", &revision);
        let answer = self.0.send(&step, self.0.request(Method::DELETE, url)).await?;
        let is_gone = answer.status.is_success() || answer.status == StatusCode::NOT_FOUND;
        if is_gone { Ok(()) } else { Err(self.0.refused(&step, &answer)) }
    }
}

const REGION_DEFAULT: &str = "us-east-1";

/// Limits for a listing that never finishes. A page has up to 1,000 names, or about 300 KB.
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

/// Encodes everything except letters, digits and `-._~`, as the signature requires.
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

pub struct S3 {
    web: HttpStore,
    bucket: Url,
    /// Prefix of the names in it: the folder.
    prefix: String,
    region: String,
    credentials: sigv4::Credentials,
}

impl S3 {
    /// `s3://BUCKET/FOLDER?region=R&endpoint=https://HOST`; the default endpoint is Amazon's.
    pub fn open(url: &Url, credentials: Option<&Credentials>) -> Result<Self, BackupStoreError> {
        let refuse = |why: &str| BackupStoreError::new(url.as_str(), "use this address", why);
        let bucket = url.host_str().filter(|bucket| !bucket.is_empty());
        let bucket = bucket.ok_or_else(|| refuse("it has no bucket"))?;
        let (mut region, mut endpoint) = (REGION_DEFAULT.to_owned(), None);
        for (key, value) in url.query_pairs() {
            match key.as_ref() {
                "region" => region = value.into_owned(),
                "endpoint" => endpoint = Some(value.into_owned()),
                _ => {
                    return Err(refuse(
                        "only region=... and endpoint=... are allowed after the `?`",
                    ));
                }
            }
        }
        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let folder = url.path().trim_matches('/');
        let parse = |text: &str| {
            Url::parse(text.trim_end_matches('/')).map_err(|error| refuse(&error.to_string()))
        };
        let whole = parse(&format!("{}/{bucket}", endpoint.trim_end_matches('/')))?;
        let base = parse(&format!("{whole}/{folder}"))?;
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte);
        if !base.path().bytes().all(is_plain) {
            return Err(refuse("bucket and folder may contain only letters, digits and - . _ ~"));
        }
        let mut words = credentials.map(Credentials::reveal).unwrap_or_default().split_whitespace();
        let (Some(id), Some(secret)) = (words.next(), words.next()) else {
            return Err(refuse(
                "it needs credentials: a key's id and its secret, separated by a blank",
            ));
        };
        let credentials = sigv4::Credentials {
            access_key_id: id.to_owned(),
            secret: SecretString::new(secret),
            session_token: words.next().map(SecretString::new),
        };
        let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        Ok(Self { web: HttpStore::open(base, None)?, bucket: whole, prefix, region, credentials })
    }

    async fn send(
        &self,
        step: &str,
        method: Method,
        name: &str,
        body: &[u8],
    ) -> Result<HttpAnswer, BackupStoreError> {
        self.send_to(step, method, self.web.url(name)?, body).await
    }

    async fn send_to(
        &self,
        step: &str,
        method: Method,
        url: Url,
        body: &[u8],
    ) -> Result<HttpAnswer, BackupStoreError> {
        let host = http::host_of(&url);
        let date = sigv4::date(http::unix_seconds());
        let hash = sigv4::hash(body);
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
        let authorization = sigv4::authorization(&self.credentials, &signed);
        let mut request = self.web.request(method, url.clone()).body(body.to_vec());
        for (name, value) in headers.iter().filter(|(name, _)| *name != "host") {
            request = request.header(*name, *value);
        }
        self.web.send(step, request.header("authorization", authorization)).await
    }
}

#[async_trait]
impl BackupStore for S3 {
    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupStoreError> {
        let step = format!("read {name}");
        let answer = self.send(&step, Method::GET, name, &[]).await?;
        match answer.status {
            status if status.is_success() => Ok(Some(answer.body)),
            StatusCode::NOT_FOUND => Ok(None),
            _ => Err(self.web.refused(&step, &answer)),
        }
    }

    async fn put(&self, name: &str, bytes: &[u8]) -> Result<(), BackupStoreError> {
        let step = format!("write {name}");
        let answer = self.send(&step, Method::PUT, name, bytes).await?;
        self.web.accepted(&step, answer).map(drop)
    }

    /// The XML of all pages of `ListObjectsV2`, one after the other.
    async fn listing(&self) -> Result<Vec<u8>, BackupStoreError> {
        let step = "list the backups";
        // The signature needs the parameters sorted by name.
        let query = format!("delimiter=%2F&list-type=2&prefix={}", uri_encode(&self.prefix));
        let mut url = self.bucket.clone();
        url.set_query(Some(&query));

        let mut listing = Vec::new();
        for _ in 0..LISTING_PAGES_MAX {
            let answer = self.send_to(step, Method::GET, url.clone(), &[]).await?;
            let page = self.web.accepted(step, answer)?;
            listing.extend_from_slice(&page);

            let Some(token) = continuation_token(&page) else { return Ok(listing) };
            if listing.len() > LISTING_SIZE_MAX {
                break;
            }
            url.set_query(Some(&format!("continuation-token={}&{query}", uri_encode(&token))));
        }
        Err(self
            .web
            .fail(step, "the listing is too long; give the backups a directory of their own"))
    }

    async fn delete(&self, name: &str) -> Result<(), BackupStoreError> {
        let step = format!("remove {name}");
        let answer = self.send(&step, Method::DELETE, name, &[]).await?;
        let is_gone = answer.status.is_success() || answer.status == StatusCode::NOT_FOUND;
        if is_gone { Ok(()) } else { Err(self.web.refused(&step, &answer)) }
    }
}
