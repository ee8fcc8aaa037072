//! A cluster client that all machines of a batch share. It merges equal reads and batches writes, because
//! each request costs a round trip and perhaps an SSH session. It repeats requests that fail while the agent
//! restarts.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use raptor_api::{AdmitRequest, BootstrapInfo, Duplex, WriteRequest};
use raptor_model::{Genesis, Member, NodeId};
use raptor_sys::sync::lock;
use serde_json::Value;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

use crate::executor::cluster_client::{ClientFuture, ClusterClient, ClusterError};

/// Limit of parallel requests: the number of connections that the client keeps. One more would open an SSH
/// session, which takes longer than waiting.
const REQUESTS_MAX: usize = 3;

/// How long the agent may be unreachable. An agent restarts when its machine is changed.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);

/// Time between two attempts while it restarts.
const RESTART_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct BatchingClient {
    client: Arc<dyn ClusterClient>,
    permits: Semaphore,
    seen: tokio::sync::Mutex<Option<CachedMembers>>,
    waiting: Mutex<Vec<QueuedWrite>>,
    writing: tokio::sync::Mutex<()>,
}

/// Repeats a request until it is answered or [`RESTART_TIMEOUT`] has passed. All requests may be sent twice.
async fn answered<'a, T>(ask: impl Fn() -> ClientFuture<'a, T>) -> Result<T, ClusterError> {
    let deadline = tokio::time::Instant::now() + RESTART_TIMEOUT;
    loop {
        match ask().await {
            Err(ClusterError::Unreachable(_)) if tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(RESTART_INTERVAL).await;
            }
            answer => return answer,
        }
    }
}

/// The members, and when they were requested.
struct CachedMembers {
    asked: Instant,
    members: Result<Vec<Member>, ClusterError>,
}

/// A write, and the caller that waits for it.
struct QueuedWrite {
    request: WriteRequest,
    done: oneshot::Sender<Result<(), ClusterError>>,
}

impl BatchingClient {
    pub(super) fn over(client: Arc<dyn ClusterClient>) -> Self {
        Self {
            client,
            permits: Semaphore::new(REQUESTS_MAX),
            seen: tokio::sync::Mutex::default(),
            waiting: Mutex::default(),
            writing: tokio::sync::Mutex::default(),
        }
    }

    async fn permit(&self) -> Option<SemaphorePermit<'_>> {
        // The semaphore is never closed.
        self.permits.acquire().await.ok()
    }

    fn waiting(&self) -> MutexGuard<'_, Vec<QueuedWrite>> {
        lock(&self.waiting)
    }

    /// Sends all queued writes as one. If the cluster refuses that, it sends each alone, so that one bad
    /// write does not fail the others.
    async fn write_waiting(&self) {
        let waiting = std::mem::take(&mut *self.waiting());
        if waiting.is_empty() {
            return;
        }
        let notes: Vec<&str> = waiting.iter().map(|it| it.request.note.as_str()).collect();
        let changes = waiting.iter().flat_map(|it| it.request.changes.iter().cloned());
        let all = WriteRequest { note: notes.join(", "), changes: changes.collect() };
        let _permit = self.permit().await;
        let written = answered(|| self.client.write(all.clone())).await;
        let is_one = waiting.len() == 1;
        for QueuedWrite { request, done } in waiting {
            let own = match &written {
                Err(ClusterError::Refused(_)) if !is_one => self.client.write(request).await,
                written => written.clone(),
            };
            // The caller may have been cancelled.
            let _given_up = done.send(own);
        }
    }
}

impl ClusterClient for BatchingClient {
    /// Never returns a list that is older than the call.
    fn members(&self) -> ClientFuture<'_, Vec<Member>> {
        Box::pin(async {
            let called = Instant::now();
            let mut seen = self.seen.lock().await;
            if let Some(seen) = seen.as_ref().filter(|seen| seen.asked >= called) {
                return seen.members.clone();
            }
            let _permit = self.permit().await;
            let asked = Instant::now();
            let members = answered(|| self.client.members()).await;
            *seen = Some(CachedMembers { asked, members: members.clone() });
            members
        })
    }

    fn document(&self) -> ClientFuture<'_, Value> {
        Box::pin(async {
            let _permit = self.permit().await;
            answered(|| self.client.document()).await
        })
    }

    fn artefact(&self, digest: String) -> ClientFuture<'_, Vec<u8>> {
        self.client.artefact(digest)
    }

    fn genesis(&self) -> ClientFuture<'_, Genesis> {
        self.client.genesis()
    }

    fn write(&self, request: WriteRequest) -> ClientFuture<'_, ()> {
        Box::pin(async move {
            let (done, answer) = oneshot::channel();
            self.waiting().push(QueuedWrite { request, done });
            let turn = self.writing.lock().await;
            self.write_waiting().await;
            drop(turn);
            let given_up =
                || ClusterError::Unreachable("the task of another machine panicked".into());
            answer.await.unwrap_or_else(|_| Err(given_up()))
        })
    }

    fn admit(&self, request: AdmitRequest) -> ClientFuture<'_, BootstrapInfo> {
        Box::pin(async move {
            let _permit = self.permit().await;
            answered(|| self.client.admit(request.clone())).await
        })
    }

    fn introduce(&self, bootstrap: BootstrapInfo) -> ClientFuture<'_, ()> {
        self.client.introduce(bootstrap)
    }

    fn evict(&self, node: String) -> ClientFuture<'_, ()> {
        self.client.evict(node)
    }

    fn node(&self) -> ClientFuture<'_, NodeId> {
        self.client.node()
    }

    fn relay(&self, far: NodeId) -> ClientFuture<'_, Box<dyn Duplex>> {
        self.client.relay(far)
    }

    fn run(&self, node: NodeId, argv: Vec<String>) -> ClientFuture<'_, Option<i32>> {
        Box::pin(async move {
            let _permit = self.permit().await;
            self.client.run(node, argv).await
        })
    }
}

#[cfg(test)]
mod tests {
    use raptor_api::{ApiError, DocumentChange};

    use super::*;

    /// A client that counts requests and refuses writes with the note `bad`.
    #[derive(Default)]
    struct CountingClient {
        gate: tokio::sync::Mutex<()>,
        notes: Mutex<Vec<String>>,
        looks: Mutex<usize>,
    }

    impl ClusterClient for CountingClient {
        fn members(&self) -> ClientFuture<'_, Vec<Member>> {
            Box::pin(async {
                *self.looks.lock().unwrap() += 1;
                let _open = self.gate.lock().await;
                Ok(Vec::new())
            })
        }
        fn document(&self) -> ClientFuture<'_, Value> {
            unimplemented!()
        }
        fn artefact(&self, _: String) -> ClientFuture<'_, Vec<u8>> {
            unimplemented!()
        }
        fn genesis(&self) -> ClientFuture<'_, Genesis> {
            unimplemented!()
        }
        fn write(&self, request: WriteRequest) -> ClientFuture<'_, ()> {
            Box::pin(async move {
                self.notes.lock().unwrap().push(request.note.clone());
                let _open = self.gate.lock().await;
                let message = "no".to_owned();
                let refused = ApiError { code: "invalid".to_owned(), message, hint: None };
                if request.note.contains("bad") {
                    Err(ClusterError::Refused(refused))
                } else {
                    Ok(())
                }
            })
        }
        fn admit(&self, _: AdmitRequest) -> ClientFuture<'_, BootstrapInfo> {
            unimplemented!()
        }
        fn introduce(&self, _: BootstrapInfo) -> ClientFuture<'_, ()> {
            unimplemented!()
        }
        fn evict(&self, _: String) -> ClientFuture<'_, ()> {
            unimplemented!()
        }
    }

    fn request(note: &str) -> WriteRequest {
        let changes = vec![DocumentChange::Unset { path: format!("a.{note}") }];
        WriteRequest { note: note.to_owned(), changes }
    }

    fn gone<T>() -> Result<T, ClusterError> {
        Err(ClusterError::Unreachable("nobody listens".to_owned()))
    }

    #[tokio::test(start_paused = true)]
    async fn requests_are_retried_while_the_agent_restarts_but_not_when_refused() {
        let tries = std::cell::Cell::new(0);
        let restarting = || -> ClientFuture<'_, u32> {
            tries.set(tries.get() + 1);
            let answer = if tries.get() < 5 { gone() } else { Ok(tries.get()) };
            Box::pin(async { answer })
        };
        assert_eq!(answered(restarting).await, Ok(5));
        assert_eq!(
            answered(|| -> ClientFuture<'_, ()> { Box::pin(async { gone() }) }).await,
            gone()
        );
        let began = tokio::time::Instant::now();
        let message = "no".to_owned();
        let refused =
            ClusterError::Refused(ApiError { code: "invalid".to_owned(), message, hint: None });
        let ask = || -> ClientFuture<'_, ()> {
            let refused = refused.clone();
            Box::pin(async { Err(refused) })
        };
        assert!(answered(ask).await.is_err());
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test]
    async fn concurrent_writes_are_batched_and_only_the_invalid_one_fails() {
        let counting = Arc::new(CountingClient::default());
        let shared = BatchingClient::over(Arc::<CountingClient>::clone(&counting));
        let closed = counting.gate.lock().await;
        let notes = ["one", "two", "bad", "four"].map(|note| shared.write(request(note)));
        let looks = (0..5).map(|_| shared.members());
        let all = async {
            tokio::join!(
                futures_util::future::join_all(notes),
                futures_util::future::join_all(looks)
            )
        };
        let open = async {
            tokio::task::yield_now().await;
            drop(closed);
        };
        let ((written, seen), ()) = tokio::join!(all, open);
        let refused: Vec<bool> = written.iter().map(Result::is_err).collect();
        assert_eq!(refused, [false, false, true, false]);
        assert!(seen.iter().all(Result::is_ok));
        assert_eq!(*counting.looks.lock().unwrap(), 2);
        let notes = counting.notes.lock().unwrap().clone();
        assert_eq!(notes, ["one", "two, bad, four", "two", "bad", "four"]);
    }
}
