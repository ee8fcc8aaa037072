//! Describes the progress of an image's download. The coordinator fails a deploy whose description
//! stops changing, so it must keep changing while a large layer arrives.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::docker::images::ProgressCallback;

/// The shortest time between two reports of the bytes of a layer.
pub(super) const BYTES_INTERVAL: Duration = Duration::from_secs(10);

pub(super) const MINUTE: Duration = Duration::from_secs(60);

/// For how many minutes an [`OpaqueTransfer`] assumes that one step advances.
const OPAQUE_MINUTES_MAX: u32 = 60;

/// Reads the output of `docker pull`.
pub(super) struct PullProgress {
    image: String,
    known_layers: usize,
    done_layers: usize,
    reported_at: Instant,
}

impl PullProgress {
    pub(super) fn new(image: String, now: Instant) -> Self {
        Self { image, known_layers: 0, done_layers: 0, reported_at: now }
    }

    /// Reads a line such as `5d20c808ce19: Pull complete`. Returns a description if it is worth
    /// reporting.
    pub(super) fn read_line(&mut self, line: &str, now: Instant) -> Option<String> {
        let (_, event) = line.split_once(": ")?;
        let event = event.trim();

        let mut detail = String::new();
        if event == "Pulling fs layer" {
            self.known_layers += 1;
        } else if event == "Pull complete" {
            self.done_layers += 1;
        } else {
            let (action, amount) = event.split_once(' ')?;
            let is_transfer = matches!(action, "Downloading" | "Extracting");
            if !is_transfer || now < self.reported_at + BYTES_INTERVAL {
                return None;
            }

            let amount = amount.rsplit_once(']').map_or(amount, |(_bar, amount)| amount);
            detail = format!(", {} {}", action.to_lowercase(), amount.trim());
        }

        self.reported_at = now;
        let Self { image, known_layers, done_layers, .. } = self;
        Some(format!("pulling {image}: {done_layers} of {known_layers} layers{detail}"))
    }
}

/// A transfer whose steps do not say how far they have got. Their duration is reported instead.
pub(super) struct OpaqueTransfer<'a> {
    stage: ProgressCallback<'a>,
    step: watch::Sender<String>,
}

impl<'a> OpaqueTransfer<'a> {
    pub(super) fn new(stage: ProgressCallback<'a>) -> Self {
        Self { stage, step: watch::Sender::default() }
    }

    pub(super) fn begin_step(&self, description: &str) {
        (self.stage)(description);
        self.step.send_replace(description.to_owned());
    }

    /// Runs `work`, and reports the duration of its current step once a minute.
    pub(super) async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            result = work => result,
            never = self.report_durations() => match never {},
        }
    }

    async fn report_durations(&self) -> Infallible {
        let mut step = self.step.subscribe();
        let mut minutes = 0;
        loop {
            match timeout(MINUTE, step.changed()).await {
                Ok(Ok(())) => minutes = 0,
                Ok(Err(_)) => pending().await,
                Err(_) if minutes < OPAQUE_MINUTES_MAX => {
                    minutes += 1;
                    let description = format!("{}, for {minutes} min", *step.borrow());
                    (self.stage)(&description);
                }
                Err(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[test]
    fn bytes_of_a_large_layer_are_reported_now_and_then() {
        let start = Instant::now();
        let mut progress = PullProgress::new("web".to_owned(), start);
        let mut read = |line, seconds| {
            progress.read_line(line, start + Duration::from_secs(seconds)).unwrap_or_default()
        };

        assert_eq!(read("5d20: Pulling fs layer ", 0), "pulling web: 0 of 1 layers");
        assert_eq!(read("5d20: Downloading  1MB/9GB", 9), "");
        assert_eq!(
            read("5d20: Downloading [=>   ]  2MB/9GB", 10),
            "pulling web: 0 of 1 layers, downloading 2MB/9GB"
        );
        assert_eq!(read("5d20: Retrying in 5 seconds", 30), "");
        assert_eq!(read("5d20: Pull complete", 31), "pulling web: 1 of 1 layers");
    }

    #[tokio::test(start_paused = true)]
    async fn opaque_step_counts_as_progress_for_an_hour() {
        let reports = Mutex::new(Vec::new());
        let stage = |text: &str| reports.lock().unwrap().push(text.to_owned());
        let transfer = OpaqueTransfer::new(&stage);
        transfer.begin_step("copying");
        transfer.run(tokio::time::sleep(Duration::from_hours(3))).await;

        assert_eq!(reports.lock().unwrap().last().unwrap(), "copying, for 60 min");
    }
}
