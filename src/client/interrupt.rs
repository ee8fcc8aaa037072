//! Tells long-running work that the user has pressed Ctrl-C.

use tokio::sync::watch;

/// A cancellation signal that stays raised once it is raised. Clones are cheap and share the
/// signal.
#[derive(Debug, Clone)]
pub struct Interrupt(watch::Receiver<bool>);

/// The handle that raises an [`Interrupt`].
#[derive(Debug)]
pub struct InterruptSender(watch::Sender<bool>);

/// Creates a cancellation signal that is not raised yet, and the handle that raises it.
pub fn interrupt_channel() -> (InterruptSender, Interrupt) {
    let (sender, receiver) = watch::channel(false);
    (InterruptSender(sender), Interrupt(receiver))
}

impl InterruptSender {
    /// Raises the signal, and wakes everything that waits for it.
    pub fn raise(&self) {
        self.0.send_replace(true);
    }
}

impl Interrupt {
    /// Converts the signal into a channel for lower layers. The channel's value becomes `true` when
    /// the signal is raised.
    pub(crate) fn into_watch(self) -> watch::Receiver<bool> {
        self.0
    }

    /// Returns whether the signal has been raised, without waiting.
    pub fn is_raised(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until the signal is raised. Never returns if the sender is dropped without raising it.
    pub async fn raised(&mut self) {
        // The sender exists as long as the command. Without it, the signal can never be set.
        if self.0.wait_for(|raised| *raised).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn interrupt_reaches_all_receivers() {
        let (sender, first) = interrupt_channel();
        let mut second = first.clone();
        assert!(!first.is_raised());
        sender.raise();
        second.raised().await;
        assert!(first.is_raised());
    }
}
