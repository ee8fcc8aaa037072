//! The backup target in a bucket of Amazon S3 or of a compatible service. `object_store` speaks the
//! protocol, through raptor's own HTTP client.

use async_trait::async_trait;
use data_encoding::BASE64;
use http_body_util::BodyExt as _;
use md5::{Digest as _, Md5};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path;
use object_store::{
    ClientOptions, HeaderValue, ObjectStore as _, ObjectStoreExt as _, PutMode, RetryConfig,
    UpdateVersion,
};
use raptor_model::root_cause::innermost_message;
use raptor_sys::http::{self, Client};
use reqwest::header::{CONTENT_LENGTH, ETAG, IF_MATCH, IF_NONE_MATCH};
use reqwest::{Method, StatusCode, Url};

use crate::backup::BackupTargetError;
use crate::backup::backend::{BackupBackend, Credentials};
use crate::backup::conditional::{ConditionalStore, Versioned};
use crate::backup::http_backend::{client, describe_failure};

const REGION_DEFAULT: &str = "us-east-1";

/// The maximum number of pages in a listing, in case a server never sends the last page. A page has
/// up to 1,000 names.
const LISTING_PAGES_MAX: usize = 1000;
const LISTING_SIZE_MAX: usize = 64 << 20;

pub(super) struct S3 {
    /// The URL of the target's directory, for error messages.
    place: String,
    /// The objects below the target's directory.
    directory: AmazonS3,
    /// The whole bucket, to which listings are addressed.
    bucket: AmazonS3,
    /// The target's directory with a trailing slash, or `None` for the top of the bucket.
    prefix: Option<String>,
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
            let parsed = http::parse_url(text.trim_end_matches('/'));
            parsed.map_err(|error| reject(&format!("the endpoint is invalid: {error}")))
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
        let token = words.next();
        // These become parts of headers.
        let headers = [id, token.unwrap_or_default(), &region].concat();
        if !headers.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(reject("the region or the credentials contain an invalid character"));
        }

        let transport = Transport(client().map_err(|error| reject(&error.to_string()))?);
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(region)
            .with_access_key_id(id)
            .with_secret_access_key(secret)
            // Use the endpoint as it is, without appending the bucket.
            .with_virtual_hosted_style_request(true)
            // Not every compatible service has `DeleteObjects`.
            .with_disable_bulk_delete(true)
            // The transport retries, because `object_store` ignores `Retry-After`.
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_http_connector(transport);
        if let Some(token) = token {
            builder = builder.with_token(token);
        }
        let store_at = |url: &Url| {
            let built = builder.clone().with_endpoint(url.as_str()).build();
            built.map_err(|error| reject(&innermost_message(&error)))
        };

        Ok(Self {
            place: format!("{base}/"),
            directory: store_at(&base)?,
            bucket: store_at(&bucket_url)?,
            prefix: (!directory.is_empty()).then(|| format!("{directory}/")),
        })
    }

    fn fail(&self, step: &str, error: &object_store::Error) -> BackupTargetError {
        BackupTargetError::new(&self.place, step, innermost_message(error))
    }
}

#[async_trait]
impl BackupBackend for S3 {
    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupTargetError> {
        Ok(self.read(name).await?.map(|object| object.bytes))
    }

    async fn put(&self, name: &str, bytes: &[u8]) -> Result<(), BackupTargetError> {
        let write =
            async { self.directory.put(&Path::from_url_path(name)?, bytes.to_vec().into()).await };
        write.await.map(drop).map_err(|error| self.fail(&format!("write {name}"), &error))
    }

    /// Returns the names of the objects in the target's directory, one per line.
    async fn listing(&self) -> Result<Vec<u8>, BackupTargetError> {
        let step = "list the backups";
        let mut listing = Vec::new();
        let mut page_token = None;
        for _ in 0..LISTING_PAGES_MAX {
            let delimiter = Some("/".into());
            let options = PaginatedListOptions { delimiter, page_token, ..Default::default() };
            let page = self.bucket.list_paginated(self.prefix.as_deref(), options).await;
            let page = page.map_err(|error| self.fail(step, &error))?;
            for object in &page.result.objects {
                listing.extend(object.location.filename().unwrap_or_default().bytes());
                listing.push(b'\n');
            }

            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(listing);
            }
            if listing.len() > LISTING_SIZE_MAX {
                break;
            }
        }
        let why = "the listing is too long; give the backups a directory of their own";
        Err(BackupTargetError::new(&self.place, step, why))
    }

    async fn delete(&self, name: &str) -> Result<(), BackupTargetError> {
        match async { self.directory.delete(&Path::from_url_path(name)?).await }.await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.fail(&format!("remove {name}"), &error)),
        }
    }

    fn conditional(&self) -> Option<&dyn ConditionalStore> {
        Some(self)
    }
}

#[async_trait]
impl ConditionalStore for S3 {
    async fn read(&self, name: &str) -> Result<Option<Versioned>, BackupTargetError> {
        let read = async {
            let object = self.directory.get(&Path::from_url_path(name)?).await?;
            let version = object.meta.e_tag.clone().unwrap_or_default();
            Ok(Versioned { bytes: object.bytes().await?.into(), version })
        };
        match read.await {
            Ok(object) => Ok(Some(object)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.fail(&format!("read {name}"), &error)),
        }
    }

    async fn write_if(
        &self,
        name: &str,
        version: Option<&str>,
        bytes: Vec<u8>,
    ) -> Result<bool, BackupTargetError> {
        let mode = version.map_or(PutMode::Create, |version| {
            PutMode::Update(UpdateVersion { e_tag: Some(version.to_owned()), version: None })
        });
        let write = async {
            self.directory.put_opts(&Path::from_url_path(name)?, bytes.into(), mode.into()).await
        };
        match write.await {
            Ok(_) => Ok(true),
            Err(
                object_store::Error::AlreadyExists { .. }
                | object_store::Error::Precondition { .. },
            ) => Ok(false),
            Err(error) => Err(self.fail(&format!("write {name}"), &error)),
        }
    }
}

/// Sends the requests of `object_store` with raptor's HTTP client.
#[derive(Debug, Clone)]
struct Transport(Client);

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let failed = |why: String| HttpError::new_boxed(HttpErrorKind::Unknown, why.into());
        let body = request.body_mut().collect().await?.to_bytes();

        // A bucket with Object Lock needs a checksum. More services know this header than the
        // `x-amz-checksum-*` headers that `object_store` offers.
        let is_upload = request.method() == Method::PUT;
        if is_upload {
            let checksum = HeaderValue::try_from(BASE64.encode(&Md5::digest(&body)));
            let checksum = checksum.map_err(|error| failed(error.to_string()))?;
            request.headers_mut().insert("content-md5", checksum);
        }

        let is_conditional =
            [IF_MATCH, IF_NONE_MATCH].iter().any(|name| request.headers().contains_key(name));
        let sent = self.0.send_request(request.map(|_| body)).await;
        let response = sent.map_err(|error| failed(error.to_string()))?;
        let is_missing = response.status == StatusCode::NOT_FOUND && !is_upload;
        // Amazon responds with 409 to one of two concurrent conditional writes.
        let is_unmet = is_conditional
            && matches!(response.status, StatusCode::PRECONDITION_FAILED | StatusCode::CONFLICT);
        if !response.status.is_success() && !is_missing && !is_unmet {
            return Err(failed(describe_failure(&response)));
        }

        // `object_store` fails if these headers are missing, or if others are malformed.
        let length = response.body.len();
        let version = response.headers.get(ETAG).cloned();
        let mut converted = HttpResponse::new(response.body.into());
        *converted.status_mut() = response.status;
        converted.headers_mut().insert(CONTENT_LENGTH, length.into());
        converted.headers_mut().insert(ETAG, version.unwrap_or(HeaderValue::from_static("\"\"")));
        Ok(converted)
    }
}
