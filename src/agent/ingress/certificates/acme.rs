//! Orders certificates from an ACME server (RFC 8555) with the HTTP-01 challenge.
//!
//! The response to a challenge is its token plus the thumbprint of the account key, so every
//! gateway can respond without knowing about the order.

use std::fmt;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::http::Request;
use instant_acme::{
    Account, AccountCredentials, AuthorizationStatus, BodyWrapper, BytesResponse,
    CertificateIdentifier, ChallengeType, Error, HttpClient, Identifier, NewAccount, NewOrder,
    Order, OrderStatus, RetryPolicy,
};
use raptor_api::error::format_error_chain;
use raptor_machines::config::CertificatesConfig;
use raptor_model::SecretRecords;
use raptor_sys::http;
use zeroize::Zeroizing;

use crate::ingress::certificates::IssuedCertificate;

pub(crate) use raptor_model::secret::ACME_ACCOUNT_SECRET;

const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// How often and for how long the ACME server is polled for the state of an order.
const POLLING: RetryPolicy = RetryPolicy::new()
    .initial_delay(Duration::from_millis(200))
    .backoff(1.5)
    .timeout(Duration::from_secs(45));

#[derive(Debug, thiserror::Error)]
pub(super) enum AcmeError {
    #[error("{}", explain(.0))]
    Request(#[from] Error),
    /// The server could not validate a challenge. `detail` is the server's explanation.
    #[error("{detail}")]
    ChallengeFailed { detail: String },
    #[error(transparent)]
    Credentials(#[from] serde_json::Error),
    #[error(transparent)]
    Client(#[from] http::Error),
}

/// The public identity of the ACME account, which every member may read. It is stored as
/// `THUMBPRINT DIRECTORY`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AccountId {
    /// The thumbprint of the account key (RFC 7638).
    pub(crate) thumbprint: String,
    /// The directory URL of the ACME server with which the account is registered.
    pub(crate) directory: String,
}

impl AccountId {
    fn stored_in(secrets: &SecretRecords) -> Option<Self> {
        let record = secrets.get(ACME_ACCOUNT_SECRET)?;
        let (_, value) = record.current()?;
        let (thumbprint, directory) = value.public.as_deref()?.split_once(' ')?;
        Some(Self { thumbprint: thumbprint.to_owned(), directory: directory.to_owned() })
    }
}

impl fmt::Display for AccountId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.thumbprint, self.directory)
    }
}

pub(crate) struct RegisteredAccount {
    pub(crate) id: AccountId,
    /// The account's credentials as JSON, including its private key.
    pub(crate) credentials: Zeroizing<String>,
}

/// Returns the thumbprint of the ACME account key, with which gateways respond to challenges.
/// Returns `None` if there is no account, or if a stolen member knows its key.
pub(super) fn thumbprint(secrets: &SecretRecords) -> Option<String> {
    let account = AccountId::stored_in(secrets)?;

    // Gateways respond to every token, so they would also pass the challenges of the thief's
    // orders.
    if is_account_stolen(secrets, &account.directory) {
        return None;
    }
    Some(account.thumbprint)
}

pub(super) fn is_account_stolen(secrets: &SecretRecords, directory: &str) -> bool {
    raptor_model::secret::is_stolen(secrets, ACME_ACCOUNT_SECRET) && has_account(secrets, directory)
}

/// Deactivates a stolen ACME account (RFC 8555, section 7.3.6).
/// Otherwise the server would remember for weeks which hosts the account has validated.
pub(super) async fn deactivate_account(
    settings: &CertificatesConfig,
    credentials: &str,
) -> Result<(), AcmeError> {
    let Ok(credentials) = serde_json::from_str::<AccountCredentials>(credentials) else {
        return Ok(());
    };
    let builder = Account::builder_with_http(client(settings)?);
    match async { builder.from_credentials(credentials).await?.deactivate().await }.await {
        Ok(()) => {
            tracing::info!("the stolen ACME account is closed");
            Ok(())
        }
        // The account is already deactivated, or the thief has changed its key. Retrying would not
        // help.
        Err(Error::Api(problem)) if matches!(problem.status, Some(400 | 401 | 403)) => {
            tracing::warn!(%problem, "the ACME server refuses to close the stolen account");
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

pub(super) fn has_account(secrets: &SecretRecords, directory: &str) -> bool {
    AccountId::stored_in(secrets).is_some_and(|account| account.directory == directory)
}

pub(super) async fn register_account(
    settings: &CertificatesConfig,
) -> Result<RegisteredAccount, AcmeError> {
    let contact = format!("mailto:{}", settings.contact);
    let contact = [contact.as_str()];
    let contact = if settings.contact.is_empty() { &contact[..0] } else { &contact[..] };
    let account =
        NewAccount { contact, terms_of_service_agreed: true, only_return_existing: false };
    let builder = Account::builder_with_http(client(settings)?);
    let (account, credentials) = builder.create(&account, settings.directory.clone(), None).await?;
    let text = serde_json::to_string(&credentials)?;
    let id = AccountId {
        thumbprint: account.key_thumbprint().to_owned(),
        directory: settings.directory.clone(),
    };
    Ok(RegisteredAccount { id, credentials: Zeroizing::new(text) })
}

/// Orders a certificate for `host`. `replaces` is the id of the certificate that it renews, which
/// exempts the order from the rate limits of Let's Encrypt.
pub(super) async fn order_certificate(
    settings: &CertificatesConfig,
    credentials: &str,
    host: &str,
    replaces: Option<&str>,
) -> Result<IssuedCertificate, AcmeError> {
    let credentials: AccountCredentials = serde_json::from_str(credentials)?;
    let builder = Account::builder_with_http(client(settings)?);
    let account = builder.from_credentials(credentials).await?;
    let mut order = new_order(&account, host, replaces).await?;
    match complete(&mut order).await {
        Ok(issued) => Ok(issued),
        Err(error) => match challenge_error(&mut order).await {
            Some(detail) => Err(AcmeError::ChallengeFailed { detail }),
            None => Err(error.into()),
        },
    }
}

async fn new_order(account: &Account, host: &str, replaces: Option<&str>) -> Result<Order, Error> {
    let identifiers = [Identifier::Dns(host.to_owned())];
    if let Some((authority, serial)) = replaces.and_then(|id| id.split_once('.')) {
        let previous = CertificateIdentifier {
            authority_key_identifier: authority.into(),
            serial: serial.into(),
        };
        // The server may not know this field, or may reject it because another account has ordered
        // the certificate, or because an earlier order already replaces it.
        match account.new_order(&NewOrder::new(&identifiers).replaces(previous)).await {
            Ok(order) => return Ok(order),
            Err(error) => tracing::debug!(%host, %error, "cannot order a replacement"),
        }
    }
    account.new_order(&NewOrder::new(&identifiers)).await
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

/// Returns the server's explanation for the first failed challenge of `order`, if there is one.
async fn challenge_error(order: &mut Order) -> Option<String> {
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

/// Formats an ACME error for users, preferring the server's own message.
fn explain(error: &Error) -> String {
    match error {
        Error::Api(problem) => problem.detail.clone().unwrap_or_else(|| problem.to_string()),
        Error::Other(error) => format_error_chain(error.as_ref()),
        error => error.to_string(),
    }
}

/// Returns a client for the ACME server.
pub(super) fn http_client(settings: &CertificatesConfig) -> Result<http::Client, http::Error> {
    http::Client::new(http::Options {
        silence_timeout: SILENCE_TIMEOUT,
        extra_roots: settings.directory_root.clone(),
        ..http::Options::default()
    })
}

fn client(settings: &CertificatesConfig) -> Result<Box<dyn HttpClient>, AcmeError> {
    Ok(Box::new(AcmeHttp(http_client(settings)?)))
}

/// An adapter that lets `instant-acme` use the same HTTP client as the rest of raptor.
struct AcmeHttp(http::Client);

impl HttpClient for AcmeHttp {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let client = self.0.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let sent = client.send_request(Request::from_parts(parts, body.to_bytes())).await;
            let response = sent.map_err(|error| Error::Other(Box::new(error)))?;
            Ok(BytesResponse::from(response.into_http().map(Full::new)))
        })
    }
}
