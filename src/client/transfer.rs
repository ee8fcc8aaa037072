//! Counts the bytes of a transfer wherever they are read or written, and reports them as progress.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raptor_model::Progress;
use tokio::time::timeout;

use crate::session::Session;

/// How long a transfer runs before it gets a progress display of its own.
const DISPLAY_DELAY: Duration = Duration::from_secs(1);

/// How often the progress of a transfer is reported.
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(120);

/// A shared counter of the bytes that an upload or download has transferred.
#[derive(Debug, Default)]
pub struct Transfer(Arc<AtomicU64>);

impl Transfer {
    /// Returns a callback that adds the length of each chunk to the count, for use with
    /// `InspectReader`.
    pub(crate) fn counting_callback(&self) -> impl Fn(&[u8]) + Send + Sync + use<> {
        let count = Arc::clone(&self.0);
        move |bytes: &[u8]| {
            count.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        }
    }

    /// Runs `work`, and meanwhile reports the count as the progress of `name`. `total` is the
    /// expected number of bytes, if known.
    pub async fn run_reporting_progress<F: Future>(
        &self,
        progress: &dyn Progress,
        name: &str,
        total: Option<u64>,
        work: F,
    ) -> F::Output {
        let mut work = pin!(work);
        loop {
            if let Ok(done) = timeout(PROGRESS_INTERVAL, &mut work).await {
                return done;
            }
            progress.transferred(name, self.0.load(Ordering::Relaxed), total);
        }
    }

    /// Like [`Self::run_reporting_progress`], for a command that shows no other progress. Opens a
    /// progress display unless `work` finishes quickly.
    pub(crate) async fn run_with_own_display<F: Future>(
        &self,
        session: &Session,
        name: &str,
        stage: &str,
        total: Option<u64>,
        work: F,
    ) -> F::Output {
        let mut work = pin!(work);
        if let Ok(done) = timeout(DISPLAY_DELAY, &mut work).await {
            return done;
        }
        let progress = session.ui.progress();
        progress.stage(name, stage);
        self.run_reporting_progress(progress.as_ref(), name, total, work).await
    }
}
