//! Sends requests, and reads their responses.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::http;
use reqwest::header::HeaderMap;
use reqwest::redirect::Policy;
use reqwest::{Body, IntoUrl, Method, Request, RequestBuilder, StatusCode, Url};
use tokio::time::{sleep, timeout};
use tower::util::MapResponseLayer;

use super::proxy::Proxy;
use super::retry::{is_idempotent, retry_after};
use super::silence::{Connections, Upload};
use super::{CONNECT_TIMEOUT, Environment, Error, Failure, RetryPolicy, RetryReason};

const REDIRECTS_MAX: usize = 10;

/// The settings of a [`Client`].
#[derive(Debug, Clone)]
pub struct Options {
    /// How long connecting may take, including the proxy and the TLS handshake.
    pub connect_timeout: Duration,
    /// How long a request may go on without any data in either direction. It should be longer than
    /// `connect_timeout`. Nothing limits the duration of a request that makes progress.
    pub silence_timeout: Duration,
    /// The maximum size of a response's body, in bytes.
    pub body_bytes_max: u64,
    /// The retries of [`Client::send`].
    pub retry: RetryPolicy,
    /// Whether redirects are followed. Only for requests without credentials.
    pub follows_redirects: bool,
    /// Further certificates to trust, in PEM format.
    pub extra_roots: String,
    /// The variables that name proxies and certificate authorities.
    pub environment: Environment,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            connect_timeout: CONNECT_TIMEOUT,
            silence_timeout: Duration::from_secs(60),
            body_bytes_max: 16 << 20,
            retry: RetryPolicy::default(),
            follows_redirects: false,
            extra_roots: String::new(),
            environment: Environment::current(),
        }
    }
}

/// An HTTP client that behaves like curl on this machine. Clones share their connections.
#[derive(Debug, Clone)]
pub struct Client {
    inner: reqwest::Client,
    options: Arc<Options>,
    connections: Connections,
}

impl Client {
    /// Creates a client. It reads the trust store when it first needs it.
    ///
    /// # Errors
    ///
    /// Fails if `options.extra_roots` contains an invalid certificate.
    pub fn new(options: Options) -> Result<Self, Error> {
        let environment = options.environment.clone();
        let proxy = reqwest::Proxy::custom(move |url| {
            Proxy::choose(&environment, url).ok().flatten().map(|proxy| proxy.url)
        });
        let connections = Connections::default();
        let recorder = connections.clone();

        let builder = super::builder(&options.environment, &options.extra_roots);
        let mut builder = builder
            .map_err(|error| Error::invalid(&error))?
            .proxy(proxy)
            .connect_timeout(options.connect_timeout)
            .connector_layer(MapResponseLayer::new(move |connection| recorder.record(connection)));
        if options.follows_redirects {
            builder = builder.redirect(Policy::limited(REDIRECTS_MAX));
        }
        // With reqwest's default, the kernel would give up on a silent server after 30 seconds.
        #[cfg(target_os = "linux")]
        let builder = builder.tcp_user_timeout(None);

        let inner = builder.build().map_err(|error| Error::invalid(&error))?;
        Ok(Self { inner, options: Arc::new(options), connections })
    }

    /// Starts a request. Pass it to a method of this client, and not to its own `send`.
    pub fn request(&self, method: Method, url: impl IntoUrl) -> RequestBuilder {
        self.inner.request(method, url)
    }

    /// Sends the request that `build` creates for each attempt, and retries temporary failures. A
    /// `POST` or `PATCH` is only retried if it had no effect. The response may have any status.
    ///
    /// # Errors
    ///
    /// Fails if the last attempt gets no complete response.
    pub async fn send(&self, build: impl Fn() -> RequestBuilder) -> Result<Response, Error> {
        let is_repeatable = build().build().is_ok_and(|request| is_idempotent(request.method()));
        self.retry(is_repeatable, || self.send_once(build())).await
    }

    /// Like [`Self::send`], for a request that another library has built.
    ///
    /// # Errors
    ///
    /// Fails if the last attempt gets no complete response.
    pub async fn send_request(&self, request: http::Request<Bytes>) -> Result<Response, Error> {
        self.send(|| {
            let builder = self.request(request.method().clone(), request.uri().to_string());
            let builder = builder.headers(request.headers().clone());
            if request.body().is_empty() { builder } else { builder.body(request.body().clone()) }
        })
        .await
    }

    /// Gets `url` like [`Self::send`]. Calls `report` with the bytes of a successful response that
    /// have arrived, and their total if it is known.
    ///
    /// # Errors
    ///
    /// Fails if the last attempt gets no complete response.
    pub async fn download(
        &self,
        url: &Url,
        report: impl Fn(u64, Option<u64>),
    ) -> Result<Response, Error> {
        self.retry(true, || async {
            let incoming = self.open(self.request(Method::GET, url.clone())).await?;
            if incoming.status().is_success() {
                incoming.read(&report).await
            } else {
                incoming.read(|_, _| {}).await
            }
        })
        .await
    }

    /// Calls `send` with the retries of [`Self::send`], for an attempt that has several requests.
    ///
    /// # Errors
    ///
    /// Fails if the last attempt fails.
    pub async fn retry<F: Future<Output = Result<Response, Error>>>(
        &self,
        is_repeatable: bool,
        send: impl Fn() -> F,
    ) -> Result<Response, Error> {
        let was_silent = AtomicBool::new(false);
        let attempt = || async {
            let result = send().await;
            let reason = match &result {
                Ok(response) => response.retry_reason(),
                // The timeout is long, so a second silence ends the attempts.
                Err(Error::Silence(_)) if was_silent.swap(true, Ordering::Relaxed) => {
                    RetryReason::Rejected
                }
                Err(error) => error.retry_reason(),
            };
            Err::<Infallible, _>(Failure { reason, error: result })
        };
        let Err(last) = self.options.retry.run(is_repeatable, attempt).await;
        last
    }

    /// Sends a request once, for callers that have their own rules for [`RetryPolicy::run`].
    ///
    /// # Errors
    ///
    /// Fails if there is no complete response.
    pub async fn send_once(&self, request: RequestBuilder) -> Result<Response, Error> {
        self.open(request).await?.read(|_, _| {}).await
    }

    /// Sends a request once, and returns as soon as the head of the response has arrived.
    ///
    /// # Errors
    ///
    /// Fails if there is no response.
    pub async fn open(&self, request: RequestBuilder) -> Result<Incoming, Error> {
        let mut request = request.build().map_err(|error| Error::invalid(&error.without_url()))?;
        let host = request.url().host_str().unwrap_or_default().to_owned();
        let proxy = Proxy::choose(&self.options.environment, request.url())?;
        let upload = watch_upload(&mut request).await?;

        let silence = async {
            let limit = self.options.silence_timeout;
            let Some(upload) = upload else {
                sleep(limit).await;
                return limit;
            };
            upload.silence(&self.connections, limit).await
        };
        let response = tokio::select! {
            biased;
            sent = self.inner.execute(request) => {
                sent.map_err(|error| Error::of_request(error, &host, proxy.as_ref()))?
            }
            waited = silence => return Err(Error::Silence(waited)),
        };

        if let Some(proxy) = proxy
            && response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED
        {
            return Err(Error::proxy(&proxy, &host, response.status().to_string()));
        }
        Ok(Incoming { response, host, options: Arc::clone(&self.options) })
    }
}

/// Replaces the body of `request`, if it has one, with a body that reports its progress.
async fn watch_upload(request: &mut Request) -> Result<Option<Upload>, Error> {
    let has_content = |body: &mut Body| body.as_bytes().is_none_or(|bytes| !bytes.is_empty());
    let Some(body) = request.body_mut().take_if(has_content) else { return Ok(None) };
    let bytes = body.collect().await.map_err(|error| Error::invalid(&error))?.to_bytes();
    let (upload, body) = Upload::of(bytes);
    *request.body_mut() = Some(body);
    Ok(Some(upload))
}

/// A response whose body has not been read yet.
pub struct Incoming {
    response: reqwest::Response,
    host: String,
    options: Arc<Options>,
}

impl Incoming {
    /// Returns the status of the response.
    pub fn status(&self) -> StatusCode {
        self.response.status()
    }

    /// Returns the delay that the header `Retry-After` asks for.
    pub fn retry_after(&self) -> Option<Duration> {
        retry_after(self.response.headers(), SystemTime::now())
    }

    /// Reads the body. Calls `report` with the bytes that have arrived, and their total if known.
    async fn read(mut self, report: impl Fn(u64, Option<u64>)) -> Result<Response, Error> {
        let Options { silence_timeout, body_bytes_max, .. } = *self.options;
        let total = self.response.content_length();
        let mut body = Vec::new();
        loop {
            let next = timeout(silence_timeout, self.response.chunk()).await;
            let next = next.map_err(|_| Error::Silence(silence_timeout))?;
            let next = next.map_err(|error| Error::of_request(error, &self.host, None))?;
            let Some(chunk) = next else { break };

            if (body.len() + chunk.len()) as u64 > body_bytes_max {
                return Err(Error::TooLarge(body_bytes_max));
            }
            body.extend_from_slice(&chunk);
            report(body.len() as u64, total);
        }
        let headers = std::mem::take(self.response.headers_mut());
        Ok(Response { status: self.status(), headers, body })
    }
}

/// A complete response, with any status.
#[derive(Debug)]
pub struct Response {
    /// The status of the response.
    pub status: StatusCode,
    /// The headers of the response.
    pub headers: HeaderMap,
    /// The whole body.
    pub body: Vec<u8>,
}

impl Response {
    /// Returns the delay that the header `Retry-After` asks for.
    pub fn retry_after(&self) -> Option<Duration> {
        retry_after(&self.headers, SystemTime::now())
    }

    /// Returns what the status and `Retry-After` mean for another attempt.
    pub fn retry_reason(&self) -> RetryReason {
        RetryReason::of_response(self.status, self.retry_after())
    }

    /// Converts the response for a library that uses the types of the crate `http`.
    pub fn into_http(self) -> http::Response<Bytes> {
        let mut response = http::Response::new(Bytes::from(self.body));
        *response.status_mut() = self.status;
        *response.headers_mut() = self.headers;
        response
    }
}
