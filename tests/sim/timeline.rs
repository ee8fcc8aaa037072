//! Records what happens in a run, optionally with the agents' logs.

use std::fmt::{Display, Write as _};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raptor_sys::sync::lock;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;

/// The log of a run. Clones share their state.
#[derive(Clone, Default)]
pub struct Timeline(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    text: String,
    now: Duration,
    /// The index of the machine whose process is running.
    running: usize,
}

impl Timeline {
    pub fn set_time(&self, now: Duration) {
        lock(&self.0).now = now;
    }

    pub fn set_running(&self, machine: usize) {
        lock(&self.0).running = machine;
    }

    pub fn record(&self, machine: Option<usize>, text: impl Display) {
        let mut state = lock(&self.0);
        let seconds = state.now.as_secs_f64();
        let name = machine.map_or_default(|index| format!("m{}", index + 1));
        for line in text.to_string().lines() {
            writeln!(state.text, "{seconds:8.3} {name:3} {line}").unwrap();
        }
    }

    /// Returns the recorded text. `directory` is removed from all paths, to keep them short.
    pub fn text(&self, directory: &Path) -> String {
        lock(&self.0).text.replace(directory.to_str().unwrap(), "")
    }

    /// Adds the log lines that `RAPTOR_LOG` selects, until the guard is dropped.
    pub fn capture_logs(&self) -> Option<DefaultGuard> {
        let filter: Targets = std::env::var("RAPTOR_LOG")
            .ok()?
            .parse()
            .unwrap_or_else(|error| panic!("RAPTOR_LOG is invalid: {error}"));
        let timeline = self.clone();
        let lines = tracing_subscriber::fmt::layer()
            .without_time()
            .with_target(false)
            .with_writer(move || timeline.clone());
        Some(tracing::subscriber::set_default(
            tracing_subscriber::registry().with(lines).with(filter),
        ))
    }
}

impl io::Write for Timeline {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let machine = lock(&self.0).running;
        self.record(Some(machine), String::from_utf8_lossy(line));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
