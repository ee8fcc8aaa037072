//! Backups in an S3 bucket, at Amazon or a compatible service. Requests are signed (`SigV4`).
//! <https://docs.aws.amazon.com/AmazonS3/latest/API/Welcome.html>

use async_trait::async_trait;
use raptor_sys::http;
use raptor_sys::secret_string::SecretString;
use raptor_sys::sigv4::{self, SignableRequest};
use reqwest::{Method, StatusCode, Url};

use crate::backup::BackupStoreError;
use crate::backup::http_store::{HttpAnswer, HttpStore};
use crate::backup::store::{BackupStore, Credentials};

const REGION_DEFAULT: &str = "us-east-1";

pub struct S3 {
    web: HttpStore,
    /// The whole bucket.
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

    /// The first thousand files of a folder, sorted by name.
    async fn listing(&self) -> Result<Vec<u8>, BackupStoreError> {
        let step = "list the backups";
        let mut url = self.bucket.clone();
        // As in the signature: sorted, and everything encoded except letters, digits and `-._~`.
        let prefix = self.prefix.replace('/', "%2F");
        url.set_query(Some(&format!("delimiter=%2F&list-type=2&prefix={prefix}")));
        let answer = self.send_to(step, Method::GET, url, &[]).await?;
        self.web.accepted(step, answer)
    }

    async fn delete(&self, name: &str) -> Result<(), BackupStoreError> {
        let step = format!("remove {name}");
        let answer = self.send(&step, Method::DELETE, name, &[]).await?;
        let is_gone = answer.status.is_success() || answer.status == StatusCode::NOT_FOUND;
        if is_gone { Ok(()) } else { Err(self.web.refused(&step, &answer)) }
    }
}
