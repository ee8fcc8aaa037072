//! Ctrl-C as a signal for long work.

use tokio::sync::watch;

/// Is set once and stays set. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Interrupt(watch::Receiver<bool>);

#[derive(Debug)]
pub struct InterruptSender(watch::Sender<bool>);

pub fn interrupt() -> (InterruptSender, Interrupt) {
    let (sender, receiver) = watch::channel(false);
    (InterruptSender(sender), Interrupt(receiver))
}

impl InterruptSender {
    pub fn raise(&self) {
        self.0.send_replace(true);
    }
}

impl Interrupt {
    /// The signal as a channel for lower layers: it becomes true.
    pub fn into_watch(self) -> watch::Receiver<bool> {
        self.0
    }

    pub fn is_raised(&self) -> bool {
        *self.0.borrow()
    }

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
        let (sender, first) = interrupt();
        let mut second = first.clone();
        assert!(!first.is_raised());
        sender.raise();
        second.raised().await;
        assert!(first.is_raised());
    }
}
