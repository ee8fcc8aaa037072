//! Asks an ACME server when it wants its certificates renewed (ARI, RFC 9773). This is how an
//! issuer announces that it will revoke a certificate.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use raptor_machines::config::CertificatesConfig;
use raptor_model::Timestamp;
use raptor_planner::certificates::time_in_window;
use raptor_sys::http::{Client, Response};
use reqwest::Method;
use serde::Deserialize;
use tokio::time::Instant;

use crate::ingress::certificates::acme::http_client;

/// The time until the next request for a certificate, if the server names none or the request
/// fails, and the limits for a time that it names (RFC 9773, section 4.3).
const INTERVAL_DEFAULT: Duration = Duration::from_secs(6 * 3600);
const INTERVAL_MIN: Duration = Duration::from_secs(60);
const INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Directory {
    renewal_info: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RenewalInfo {
    suggested_window: Window,
}

/// Two times in the format of RFC 3339.
#[derive(Deserialize)]
struct Window {
    start: String,
    end: String,
}

/// Polls the renewal information of certificates, as often as their issuer asks.
#[derive(Default)]
pub(super) struct RenewalAdvisor {
    /// When each certificate is checked next, by its id.
    next_checks: BTreeMap<String, Instant>,
}

impl RenewalAdvisor {
    /// Checks those of the certificates `ids` (by host) that are due, and returns the renewal time
    /// for each host that has got a suggestion. Failures are only logged, because a certificate is
    /// still renewed by its age.
    pub(super) async fn check(
        &mut self,
        ids: &BTreeMap<String, String>,
        settings: &CertificatesConfig,
    ) -> BTreeMap<String, Timestamp> {
        let now = Instant::now();
        self.next_checks.retain(|id, next| *next > now && ids.values().any(|known| known == id));
        let due: Vec<_> =
            ids.iter().filter(|(_, id)| !self.next_checks.contains_key(*id)).collect();
        let mut times = BTreeMap::new();
        if due.is_empty() {
            return times;
        }

        self.next_checks.extend(due.iter().map(|(_, id)| ((*id).clone(), now + INTERVAL_DEFAULT)));
        let checks = async {
            let client = http_client(settings)?;
            let directory = get(&client, &settings.directory).await?;
            let directory: Directory = parse(&directory)?;
            let Some(base) = directory.renewal_info else { return Ok(()) };

            // A server that does not respond ends the checks, so that it cannot hold up orders.
            for (host, id) in due {
                let response =
                    get(&client, &format!("{}/{id}", base.trim_end_matches('/'))).await?;
                let interval = response.retry_after().unwrap_or(INTERVAL_DEFAULT);
                self.next_checks
                    .insert(id.clone(), now + interval.clamp(INTERVAL_MIN, INTERVAL_MAX));
                match suggested_time(host, &response) {
                    Ok(time) => drop(times.insert(host.clone(), time)),
                    Err(error) => tracing::info!(%host, %error, "there is no renewal information"),
                }
            }
            anyhow::Ok(())
        };
        if let Err(error) = checks.await {
            tracing::info!(%error, "cannot get renewal information from the ACME server");
        }
        times
    }

    /// Returns the time until a certificate is due for [`Self::check`], if there is any.
    pub(super) fn next_check_in(&self) -> Option<Duration> {
        Some(self.next_checks.values().min()?.saturating_duration_since(Instant::now()))
    }
}

async fn get(client: &Client, url: &str) -> Result<Response> {
    Ok(client.send(|| client.request(Method::GET, url)).await?)
}

fn parse<'r, T: Deserialize<'r>>(response: &'r Response) -> Result<T> {
    ensure!(response.status.is_success(), "the server responded with {}", response.status);
    Ok(serde_json::from_slice(&response.body)?)
}

fn suggested_time(host: &str, response: &Response) -> Result<Timestamp> {
    let RenewalInfo { suggested_window: window } = parse(response)?;
    let start = parse_time(&window.start)?;
    let end = parse_time(&window.end)?;
    ensure!(start < end, "the suggested window does not end after its start");
    Ok(time_in_window(host, start, end))
}

fn parse_time(text: &str) -> Result<Timestamp> {
    let millis = text.parse::<jiff::Timestamp>()?.as_millisecond();
    Ok(Timestamp::from_millis(millis.max(0).cast_unsigned()))
}

#[cfg(test)]
mod tests {
    use axum::extract::Path;
    use axum::http::StatusCode;
    use axum::response::IntoResponse;
    use axum::{Json, Router, routing};
    use serde_json::json;

    use super::*;

    /// Starts an ACME server. Only its directory `/with` offers renewal information.
    async fn serve() -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = format!("http://{}", listener.local_addr().unwrap());
        let info = async |Path(id): Path<String>| {
            let end = match id.as_str() {
                "key.revoked" => "2027-01-02T05:00:00.5+01:00",
                "key.backwards" => "2026-01-01T00:00:00Z",
                _ => return StatusCode::NOT_FOUND.into_response(),
            };
            let window = json!({"suggestedWindow": {"start": "2027-01-02T03:00:00Z", "end": end}});
            ([("retry-after", "600")], Json(window)).into_response()
        };
        let router = Router::new()
            .route("/with", routing::get(Json(json!({"renewalInfo": format!("{base}/info")}))))
            .route("/without", routing::get(Json(json!({}))))
            .route("/info/{id}", routing::get(info));
        tokio::spawn(axum::serve(listener, router).into_future());
        base
    }

    fn settings(directory: String) -> CertificatesConfig {
        CertificatesConfig { directory, ..CertificatesConfig::default() }
    }

    #[tokio::test]
    async fn valid_window_gives_a_time_and_is_not_fetched_again_too_soon() {
        let base = serve().await;
        let ids = [("a.org", "key.unknown"), ("b.org", "key.backwards"), ("c.org", "key.revoked")];
        let ids = ids.map(|(host, id)| (host.to_owned(), id.to_owned())).into();
        let with = settings(format!("{base}/with"));

        let mut advisor = RenewalAdvisor::default();
        let times = advisor.check(&ids, &with).await;
        assert_eq!(times.keys().collect::<Vec<_>>(), ["c.org"]);
        let start = Timestamp::from_millis(1_798_858_800_000);
        assert!((start..=start.after(Duration::from_secs(3601))).contains(&times["c.org"]));
        assert!((500..=600).contains(&advisor.next_check_in().unwrap().as_secs()));
        assert!(advisor.check(&ids, &with).await.is_empty());

        let mut advisor = RenewalAdvisor::default();
        assert!(advisor.check(&ids, &settings(format!("{base}/without"))).await.is_empty());
        assert!(advisor.next_check_in().unwrap() > Duration::from_secs(5 * 3600));
    }
}
