//! Counts the bytes of a transfer wherever they are read or written, and reports them as progress.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raptor_model::Progress;
use tokio::time::timeout;

use crate::session::Session;

/// A transfer that ends sooner needs no display of its own.
const QUICK: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Transfer(Arc<AtomicU64>);

impl Transfer {
    /// Counts the bytes that it is shown, as by `InspectReader`.
    pub fn counter(&self) -> impl Fn(&[u8]) + Send + Sync + use<> {
        let count = Arc::clone(&self.0);
        move |bytes: &[u8]| {
            count.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        }
    }

    /// Reports the count in the current stage of `name` until `work` ends.
    pub async fn report<F: Future>(
        &self,
        progress: &dyn Progress,
        name: &str,
        total: Option<u64>,
        work: F,
    ) -> F::Output {
        let mut work = pin!(work);
        loop {
            if let Ok(done) = timeout(TICK, &mut work).await {
                return done;
            }
            progress.transferred(name, self.0.load(Ordering::Relaxed), total);
        }
    }

    /// The same for a command that shows no other progress.
    pub async fn show<F: Future>(
        &self,
        session: &Session,
        (name, stage): (&str, &str),
        total: Option<u64>,
        work: F,
    ) -> F::Output {
        let mut work = pin!(work);
        if let Ok(done) = timeout(QUICK, &mut work).await {
            return done;
        }
        let progress = session.ui.progress();
        progress.stage(name, stage);
        self.report(progress.as_ref(), name, total, work).await
    }
}

pub const TICK: Duration = Duration::from_millis(120);
