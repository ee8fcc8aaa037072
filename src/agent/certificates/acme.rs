//! Orders certificates from an ACME server (RFC 8555) with the challenge HTTP-01. The answer to a challenge
//! is its token with the thumbprint of the account's key, so that every gateway knows it beforehand.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Body as _;
use hyper::http::Request;
use instant_acme::{
    Account, AccountCredentials, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType,
    Error, HttpClient, Identifier, NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use raptor_api::error::chain;
use raptor_machines::config::CertificatesConfig;
use raptor_model::{SecretRecord, SecretRecords};
use raptor_sys::http;
use zeroize::Zeroizing;

use crate::certificates::IssuedCertificate;

/// The secret with the account. Its public part is the thumbprint of the account's key and the directory.
pub(super) const ACCOUNT_SECRET: &str = "acme-account";

/// Time limit for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How often the server is asked whether it is ready, and for how long.
const POLLING: RetryPolicy = RetryPolicy::new()
    .initial_delay(Duration::from_millis(200))
    .backoff(1.5)
    .timeout(Duration::from_secs(45));

/// The thumbprint of the account's key.
pub(super) fn thumbprint(secrets: &SecretRecords) -> Option<String> {
    public(secrets)?.split(' ').next().map(str::to_owned)
}

/// Whether the account belongs to this directory.
pub(super) fn has_account(secrets: &SecretRecords, directory: &str) -> bool {
    public(secrets).and_then(|public| public.split_once(' ')).is_some_and(|it| it.1 == directory)
}

fn public(secrets: &SecretRecords) -> Option<&str> {
    let record = secrets.iter().find(|(name, _)| name.as_str() == ACCOUNT_SECRET);
    record.map(|(_, record)| record).and_then(SecretRecord::current)?.1.public.as_deref()
}

/// Registers an account: its credentials, and the public part of the secret.
pub(super) async fn register(settings: &CertificatesConfig) -> Result<IssuedCertificate, String> {
    let contact = format!("mailto:{}", settings.contact);
    let contact = [contact.as_str()];
    let contact = if settings.contact.is_empty() { &contact[..0] } else { &contact[..] };
    let account =
        NewAccount { contact, terms_of_service_agreed: true, only_return_existing: false };
    let builder = Account::builder_with_http(client(settings)?);
    let (account, credentials) = builder
        .create(&account, settings.directory.clone(), None)
        .await
        .map_err(|error| explain(&error))?;
    let text = serde_json::to_string(&credentials).map_err(|error| error.to_string())?;
    let chain = format!("{} {}", account.key_thumbprint(), settings.directory);
    Ok(IssuedCertificate { chain, key: Zeroizing::new(text) })
}

/// Orders a certificate for a host.
pub(super) async fn order(
    settings: &CertificatesConfig,
    credentials: &str,
    host: &str,
) -> Result<IssuedCertificate, String> {
    let credentials: AccountCredentials =
        serde_json::from_str(credentials).map_err(|error| error.to_string())?;
    let builder = Account::builder_with_http(client(settings)?);
    let account = builder.from_credentials(credentials).await.map_err(|error| explain(&error))?;
    let identifiers = [Identifier::Dns(host.to_owned())];
    let order = account.new_order(&NewOrder::new(&identifiers)).await;
    let mut order = order.map_err(|error| explain(&error))?;
    match complete(&mut order).await {
        Ok(issued) => Ok(issued),
        Err(error) => Err(refusal(&mut order).await.unwrap_or_else(|| explain(&error))),
    }
}

async fn complete(order: &mut Order) -> Result<IssuedCertificate, Error> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status == AuthorizationStatus::Valid {
            continue;
        }
        let challenge = authorization.challenge(ChallengeType::Http01);
        challenge.ok_or(Error::Unsupported("the challenge HTTP-01"))?.set_ready().await?;
    }
    if order.poll_ready(&POLLING).await? != OrderStatus::Ready {
        return Err(Error::Str("the order is not ready"));
    }
    let key = Zeroizing::new(order.finalize().await?);
    let chain = order.poll_certificate(&POLLING).await?;
    Ok(IssuedCertificate { chain, key })
}

/// What the server says about a challenge that failed.
async fn refusal(order: &mut Order) -> Option<String> {
    let mut authorizations = order.authorizations();
    while let Some(Ok(mut authorization)) = authorizations.next().await {
        let state = authorization.refresh().await.ok()?;
        let mut problems = state.challenges.iter().filter_map(|challenge| challenge.error.as_ref());
        if let Some(detail) = problems.find_map(|problem| problem.detail.clone()) {
            return Some(detail);
        }
    }
    None
}

/// The server's own words if there are any.
fn explain(error: &Error) -> String {
    match error {
        Error::Api(problem) => problem.detail.clone().unwrap_or_else(|| problem.to_string()),
        Error::Other(error) => chain(error.as_ref()),
        error => error.to_string(),
    }
}

fn client(settings: &CertificatesConfig) -> Result<Box<dyn HttpClient>, String> {
    let builder = http::client_that_trusts(&settings.directory_root);
    let client = builder.map_err(|error| error.to_string())?.timeout(REQUEST_TIMEOUT).build();
    Ok(Box::new(AcmeHttp(client.map_err(|error| error.to_string())?)))
}

/// The client of all other requests, for `instant-acme`.
struct AcmeHttp(reqwest::Client);

impl HttpClient for AcmeHttp {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let http = self.0.clone();
        Box::pin(async move {
            let (parts, mut body) = request.into_parts();
            // The library sends each body in one piece.
            let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
            let bytes = frame.and_then(|Ok(frame)| frame.into_data().ok()).unwrap_or_default();
            let request = Request::from_parts(parts, bytes);
            let request = reqwest::Request::try_from(request).map_err(other)?;
            let answer = http.execute(request).await.map_err(other)?;
            Ok(BytesResponse::from(hyper::http::Response::<reqwest::Body>::from(answer)))
        })
    }
}

fn other(error: reqwest::Error) -> Error {
    Error::Other(Box::new(error))
}
