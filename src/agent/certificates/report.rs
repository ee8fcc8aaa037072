//! Tells people about certificates.

use raptor_api::metrics::count;
use raptor_api::{AppStatus, CertificateStatus, MetricFamily, MetricKind};
use raptor_model::{AppRecords, SecretRecords};
use raptor_planner::certificates::renewal_at;

use crate::certificates::CertificateState;
use crate::certificates::sources::{held, https_hosts};
use crate::controller_handle::ControllerHandle;

/// The certificates of all published hosts.
fn statuses(
    apps: &AppRecords,
    state: &CertificateState,
    secrets: &SecretRecords,
) -> Vec<CertificateStatus> {
    let status = |host: String| {
        let record = state.records.get(&host).cloned().unwrap_or_default();
        let validity = held(secrets, &host).map(|(held, _)| held.validity);
        CertificateStatus {
            issuer: if validity.is_some() { record.issuer } else { record.asked },
            expires_at: validity.map(|validity| validity.until),
            renews_at: validity.map(|validity| renewal_at(&host, validity)),
            error: record.error,
            host,
        }
    };
    https_hosts(apps).into_keys().map(status).collect()
}

/// The same as the agent knows it at the moment.
pub fn of(controller: &ControllerHandle) -> Vec<CertificateStatus> {
    let apps = controller.apps.records.borrow().clone().unwrap_or_default();
    let secrets = controller.vault.subscribe().borrow().clone();
    statuses(&apps, &controller.certificates.state.borrow(), &secrets)
}

/// When each certificate ends, for `raptor agent metrics`.
pub fn metrics(controller: &ControllerHandle) -> Option<MetricFamily> {
    let name = "raptor_certificate_expiry_seconds";
    let family = MetricFamily::new(name, MetricKind::Gauge, "When a certificate ends, since 1970.");
    let ends = of(controller).into_iter().filter_map(|it| Some((it.host, it.expires_at?)));
    let mut ends = ends.peekable();
    ends.peek()?;
    Some(ends.fold(family, |family, (host, end)| {
        family.with(&[("host", &host)], count(end.as_millis() / 1_000))
    }))
}

/// Problems for `raptor status`, as sentences.
pub fn problems(controller: &ControllerHandle) -> Vec<String> {
    let failed = of(controller).into_iter().filter(|certificate| certificate.error.is_some());
    let own = controller.certificates.problems.borrow().clone();
    failed.filter_map(|certificate| certificate.problem()).chain(own).collect()
}

/// Adds to each service what is wrong with the certificates of its hosts.
pub fn add_notes(apps: &mut [AppStatus], certificates: &[CertificateStatus]) {
    for service in apps.iter_mut().flat_map(|app| &mut app.services) {
        let hosts = service.published.iter().filter_map(|place| place.strip_prefix("https://"));
        let hosts = hosts.map(|place| place.split(':').next().unwrap_or_default());
        let problems = hosts.filter_map(|host| {
            certificates.iter().find(|certificate| certificate.host == host)?.problem()
        });
        let earlier = (!service.note.is_empty()).then(|| service.note.clone());
        let notes: Vec<String> = earlier.into_iter().chain(problems).collect();
        service.note = notes.join("; ");
    }
}
