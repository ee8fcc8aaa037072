//! Metrics of tasks and of the gateway's routes.

use raptor_api::metrics::count;
use raptor_api::{MetricFamily, MetricKind, ReportedState};
use raptor_model::gateway::GatewayStatus;

use crate::services::AppsHandle;

impl AppsHandle {
    /// The metrics of this member's tasks, and those of its cluster's routes in the computer's gateway.
    pub async fn metrics(&self) -> Vec<MetricFamily> {
        let own = self.own.borrow().report(self.clock.now());
        if own.tasks.is_empty() && own.listeners.is_empty() {
            return Vec::new();
        }
        let mut ready = MetricFamily::new(
            "raptor_task_ready",
            MetricKind::Gauge,
            "1 if a task is ready, else 0.",
        );
        let mut restarts = MetricFamily::new(
            "raptor_task_restarts_total",
            MetricKind::Counter,
            "How often a task's program was started again.",
        );
        for task in own.tasks.iter().map(|task| &task.report) {
            let id = task.id.to_string();
            let labels =
                [("app", task.id.app()), ("service", task.id.service()), ("task", id.as_str())];
            ready = ready.with(&labels, f64::from(u8::from(task.state == ReportedState::Ready)));
            restarts = restarts.with(&labels, f64::from(task.restarts));
        }
        let mut families = vec![ready, restarts];
        if let Some((cluster, gateway)) = self.gateway.get() {
            let status = gateway.status().await.unwrap_or_default();
            families.extend(routes(cluster, &status));
        }
        families
    }
}

fn routes(cluster: &str, status: &GatewayStatus) -> Vec<MetricFamily> {
    let family = |name: &str, help: &str| MetricFamily::new(name, MetricKind::Counter, help);
    let mut requests = family(
        "raptor_route_requests_total",
        "HTTP requests, TCP connections or UDP sources of a published port.",
    );
    let mut errors = family(
        "raptor_route_errors_total",
        "Requests that the gateway could not pass on, and answers with status 500 to 599.",
    );
    let mut seconds =
        family("raptor_route_seconds_total", "Sum of the times until the answers began.");
    for route in status.routes.iter().filter(|route| route.cluster == cluster) {
        let listener = route.listener.to_string();
        let labels = [
            ("service", route.service.as_str()),
            ("listener", listener.as_str()),
            ("host", route.host.as_deref().unwrap_or_default()),
            ("path", route.path.as_str()),
        ];
        requests = requests.with(&labels, count(route.requests));
        errors = errors.with(&labels, count(route.errors));
        seconds = seconds.with(&labels, route.seconds);
    }
    vec![requests, errors, seconds]
}
