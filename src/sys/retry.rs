//! Waiting for something that gives no notice.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Repeats `attempt`, `interval` apart, until it has a result; none after `timeout`. There is always one
/// attempt, and none is cancelled.
pub async fn retry_until<T, F: Future<Output = Option<T>>>(
    timeout: Duration,
    interval: Duration,
    mut attempt: impl FnMut() -> F,
) -> Option<T> {
    let started = Instant::now();
    loop {
        if let Some(result) = attempt().await {
            return Some(result);
        }
        if started.elapsed() >= timeout {
            return None;
        }
        sleep(interval).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn attempts_end_with_a_result_or_the_timeout() {
        let mut results = [None, None, Some(3)].into_iter();
        let attempt = || ready(results.next().unwrap());
        assert_eq!(retry_until(Duration::MAX, Duration::ZERO, attempt).await, Some(3));
        assert_eq!(retry_until(Duration::ZERO, Duration::MAX, || ready(Some(1))).await, Some(1));
        assert_eq!(retry_until(Duration::ZERO, Duration::MAX, || ready(None::<u8>)).await, None);
    }
}
