//! Health monitoring for all runtimes: repeats a task's health check, or tests whether its ports
//! accept connections.

use std::net::SocketAddr;
use std::time::Duration;

use raptor_model::Health;
use raptor_model::service::Healthcheck;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

/// The shortest delay between checks of a new task. The delay grows with the task's age, so a fast
/// task is ready soon.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// The longest delay between checks of a task that has never been healthy.
const START_INTERVAL: Duration = Duration::from_secs(1);
/// The default delay between health checks, which is the same as Docker's.
const INTERVAL: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRIES: u32 = 3;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to check that a ready task still listens on its port.
const PORT_INTERVAL: Duration = Duration::from_secs(8);
/// The number of consecutive failed port checks that make a task unready. A server may close its
/// port briefly to reload.
const PORT_FAILURES: u32 = 4;
const PORT_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The length of an HTTP status line up to the end of the status code, as in `HTTP/1.1 200`.
const STATUS_LENGTH: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HealthSchedule {
    interval: Duration,
    pub(super) timeout: Duration,
    retries: u32,
    start_period: Duration,
    start_interval: Duration,
}

impl HealthSchedule {
    pub(super) fn new(check: &Healthcheck) -> Self {
        let or = |millis: Option<u64>, default| millis.map_or(default, Duration::from_millis);
        let interval = or(check.interval_ms, INTERVAL);
        Self {
            interval,
            timeout: or(check.timeout_ms, TIMEOUT),
            retries: check.retries.filter(|retries| *retries > 0).unwrap_or(RETRIES),
            start_period: or(check.start_period_ms, Duration::ZERO),
            start_interval: or(check.start_interval_ms, START_INTERVAL.min(interval)),
        }
    }

    /// Returns the delay before the next check of a task that has run for `age` and has never been
    /// healthy.
    fn start_pause(&self, age: Duration) -> Duration {
        (age / 8).max(PAUSE_MIN).min(self.start_interval)
    }

    /// Returns how long a new task may fail its checks before it is unhealthy. Docker's retries
    /// take the same time.
    fn start_timeout(&self) -> Duration {
        self.start_period + self.interval * self.retries
    }
}

/// Runs `check` on `schedule` forever, and calls `notify` whenever the task's health changes.
pub(super) async fn monitor<F: Future<Output = bool>>(
    schedule: HealthSchedule,
    check: impl Fn() -> F,
    mut notify: impl FnMut(Health),
) {
    let start = Instant::now();
    let mut health = Health::Starting;
    let mut was_healthy = false;
    let mut failures = 0;
    loop {
        let is_ok = timeout(schedule.timeout, check()).await.unwrap_or(false);
        failures = if is_ok { 0 } else { failures + 1 };
        was_healthy |= is_ok;
        let has_failed = if was_healthy {
            failures >= schedule.retries
        } else {
            start.elapsed() >= schedule.start_timeout()
        };
        let next = match health {
            _ if is_ok => Health::Healthy,
            _ if has_failed => Health::Unhealthy,
            same => same,
        };
        if next != health {
            health = next;
            notify(health);
        }
        let pause =
            if was_healthy { schedule.interval } else { schedule.start_pause(start.elapsed()) };
        sleep(pause).await;
    }
}

/// Monitors a task that has no health check, and reports it as healthy while one of its ports
/// accepts connections.
///
/// Some servers log every connection. Once a task is ready, raptor therefore connects
/// (`is_accepting`) only if inspecting the task's sockets (`is_listening`) finds no listener.
pub(super) async fn monitor_ports<A: Future<Output = bool>, L: Future<Output = bool>>(
    is_accepting: impl Fn() -> A,
    is_listening: impl Fn() -> L,
    mut notify: impl FnMut(Health),
) {
    loop {
        until_ready(&is_accepting).await;
        notify(Health::Healthy);
        let mut failures = 0;
        while failures < PORT_FAILURES {
            sleep(if failures == 0 { PORT_INTERVAL } else { PORT_RETRY_INTERVAL }).await;
            failures = if is_listening().await || is_accepting().await { 0 } else { failures + 1 };
        }
        // Report `Starting` rather than `Unhealthy`: no health check has failed, and the task is
        // again waiting for a port.
        notify(Health::Starting);
    }
}

pub(super) async fn until_ready<F: Future<Output = bool>>(check: impl Fn() -> F) {
    let start = Instant::now();
    while !check().await {
        sleep((start.elapsed() / 8).clamp(PAUSE_MIN, START_INTERVAL)).await;
    }
}

pub(super) async fn accepts_connections(address: SocketAddr) -> bool {
    matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)))
}

/// Returns whether an HTTP `GET` of `path` at `address` gets a status below 400.
pub(super) async fn responds_to_http(address: SocketAddr, path: &str) -> bool {
    let fetch_status = async {
        let mut stream = TcpStream::connect(address).await?;
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {address}\r\nUser-Agent: raptor\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await?;
        let mut status = [0; STATUS_LENGTH];
        stream.read_exact(&mut status).await?;
        std::io::Result::Ok(status)
    };
    fetch_status.await.is_ok_and(|status| {
        status.starts_with(b"HTTP/1.") && (b'1'..b'4').contains(&status[STATUS_LENGTH - 3])
    })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::net::TcpListener;

    use super::*;

    /// Returns each health change within `limit` seconds, with its time in seconds. `is_healthy`
    /// gives the check's result for each second.
    async fn changes(
        check: Healthcheck,
        limit: u64,
        is_healthy: impl Fn(u64) -> bool,
    ) -> Vec<(u64, Health)> {
        let start = Instant::now();
        let seconds = || start.elapsed().as_secs();
        let seen = RefCell::new(Vec::new());
        let monitor = monitor(
            HealthSchedule::new(&check),
            || async { is_healthy(seconds()) },
            |health| seen.borrow_mut().push((seconds(), health)),
        );
        let _ = timeout(Duration::from_secs(limit), monitor).await;
        seen.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn task_is_healthy_soon_after_its_first_success() {
        let found = changes(Healthcheck::default(), 300, |second| second >= 7).await;
        assert_eq!(found, [(7, Health::Healthy)]);
    }

    #[tokio::test(start_paused = true)]
    async fn task_is_unhealthy_after_as_many_failures_as_allowed() {
        let check = Healthcheck {
            interval_ms: Some(10_000),
            retries: Some(2),
            start_period_ms: Some(30_000),
            ..Healthcheck::default()
        };
        let never = changes(check.clone(), 300, |_| false).await;
        assert_eq!(never, [(50, Health::Unhealthy)]);
        let back = changes(check, 300, |second| !(15..55).contains(&second)).await;
        assert_eq!(back, [(0, Health::Healthy), (30, Health::Unhealthy), (60, Health::Healthy)]);
    }

    #[tokio::test(start_paused = true)]
    async fn task_is_unready_while_its_port_stays_closed_but_not_during_a_reload() {
        let start = Instant::now();
        let seconds = || start.elapsed().as_secs();
        let is_open = || !matches!(seconds(), 7..=9 | 30..=59);
        let mut seen = Vec::new();
        let connections = RefCell::new(0);
        let connect = || async {
            *connections.borrow_mut() += u32::from(is_open());
            is_open()
        };
        let notify = |health| seen.push((seconds(), health));
        let monitor = monitor_ports(connect, || async { is_open() }, notify);
        let _ = timeout(Duration::from_secs(300), monitor).await;
        assert_eq!(seen, [(0, Health::Healthy), (40, Health::Starting), (60, Health::Healthy)]);
        assert_eq!(connections.into_inner(), 2);
    }

    #[tokio::test]
    async fn http_check_needs_a_status_below_400() {
        for (response, is_ok) in [
            ("HTTP/1.1 204 No Content\r\n\r\n", true),
            ("HTTP/1.0 302 Found\r\n\r\n", true),
            ("HTTP/1.1 503 Service Unavailable\r\n\r\n", false),
            ("SSH-2.0-x 200\r\n", false),
            ("", false),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 14];
                stream.read_exact(&mut request).await.unwrap();
                assert_eq!(&request, b"GET /up HTTP/1");
                stream.write_all(response.as_bytes()).await.unwrap();
            };
            let (found, ()) = tokio::join!(responds_to_http(address, "/up"), serve);
            assert_eq!(found, is_ok, "{response}");
        }
    }
}
