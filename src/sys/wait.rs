//! Reports slow operations, so that the command line can tell the user what it is waiting for. The
//! agent registers no listener, so it reports nothing.

use std::pin::pin;
use std::sync::OnceLock;
use std::time::Duration;

type Listener = fn(&str);

static LISTENER: OnceLock<(Duration, Listener)> = OnceLock::new();

tokio::task_local! {
    static INSIDE_WAIT: bool;
}

/// Registers `listener` for the whole process. It is called with the description of each
/// [`announce_if_slow`] wait that lasts longer than `delay`. Only the first registration has an
/// effect.
pub fn set_slow_wait_listener(delay: Duration, listener: Listener) {
    LISTENER.get_or_init(|| (delay, listener));
}

/// Awaits `work`, and tells the listener if that takes long. `what` completes the phrase "waiting
/// for".
///
/// Of nested waits, only the outermost is reported, because it knows the purpose best.
pub fn announce_if_slow<F: Future>(what: &str, work: F) -> impl Future<Output = F::Output> {
    // An `async fn` would reserve space for `work` twice.
    let work = Box::pin(work);
    async move {
        let is_nested = INSIDE_WAIT.try_with(|is_inside| *is_inside).unwrap_or(false);
        let (delay, listener) = match LISTENER.get() {
            Some(registered) if !is_nested => *registered,
            _ => return work.await,
        };

        let mut work = pin!(INSIDE_WAIT.scope(true, work));
        if let Ok(output) = tokio::time::timeout(delay, &mut work).await {
            return output;
        }

        listener(what);
        work.await
    }
}
