//! The API client that all machines of a batch share.
//!
//! It merges equal reads and batches writes, because each request costs a round trip and perhaps an
//! SSH session. It also retries requests that fail while the agent restarts.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use raptor_api::request::{GetDocument, ListMembers};
use raptor_api::transport::{RawRequest, RawResponse, json_response};
use raptor_api::{AdmitRequest, ApiClient, ClientError, ExecRequest, Transport, WriteRequest};
use raptor_model::Member;
use raptor_sys::retry::{Backoff, Retryable as _};
use raptor_sys::sync::lock;
use tokio::sync::{Semaphore, oneshot};

/// The maximum number of parallel requests, which is the size of the client's connection pool. A
/// further request would open an SSH session, which takes longer than waiting.
const REQUESTS_MAX: usize = 3;

/// How long requests are retried while the agent is unreachable. An agent restarts when its machine
/// is changed.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);

const RESTART_INTERVAL: Duration = Duration::from_millis(200);

/// Wraps `client`, so that concurrent requests are merged and requests survive a restart of the
/// agent.
pub(super) fn with_batching(client: ApiClient) -> ApiClient {
    ApiClient::with_transport(Arc::new(BatchingTransport {
        client,
        permits: Semaphore::new(REQUESTS_MAX),
        members: tokio::sync::Mutex::default(),
        queue: Mutex::default(),
        write_lock: tokio::sync::Mutex::default(),
    }))
}

/// The transport that merges, limits and retries the requests of a batch.
struct BatchingTransport {
    client: ApiClient,
    /// The semaphore that limits parallel requests. It is never closed, so acquiring a permit
    /// cannot fail.
    permits: Semaphore,
    members: tokio::sync::Mutex<Option<CachedMembers>>,
    /// The writes that wait to be sent together.
    queue: Mutex<Vec<QueuedWrite>>,
    /// The lock that is held while queued writes are sent.
    write_lock: tokio::sync::Mutex<()>,
}

struct CachedMembers {
    requested_at: Instant,
    members: Result<Vec<Member>, ClientError>,
}

struct QueuedWrite {
    request: WriteRequest,
    done: oneshot::Sender<Result<(), ClientError>>,
}

#[async_trait]
impl Transport for BatchingTransport {
    async fn send(&self, request: RawRequest) -> Result<RawResponse, ClientError> {
        if request.is::<ListMembers>() {
            json_response(&self.members().await?)
        } else if let Some(write) = request.parse::<WriteRequest>() {
            self.write(write).await?;
            json_response(&())
        } else if request.is::<GetDocument>() {
            let _permit = self.permits.acquire().await;
            json_response(&retry(|| self.client.document()).await?)
        } else if let Some(admit) = request.parse::<AdmitRequest>() {
            let _permit = self.permits.acquire().await;
            json_response(&retry(|| self.client.call(&admit)).await?)
        } else if request.is::<ExecRequest>() {
            // The connection is in use until the remote command has exited.
            let _permit = self.permits.acquire().await;
            Ok(RawResponse::new(self.client.send_and_read_body(request).await?.into()))
        } else {
            self.client.send(request).await
        }
    }
}

impl BatchingTransport {
    /// Returns the members. Concurrent callers share one request, but never one that was sent
    /// before their call.
    async fn members(&self) -> Result<Vec<Member>, ClientError> {
        let called_at = Instant::now();
        let mut cached = self.members.lock().await;
        if let Some(cached) = cached.as_ref().filter(|cached| cached.requested_at >= called_at) {
            return cached.members.clone();
        }

        let _permit = self.permits.acquire().await;
        let requested_at = Instant::now();
        let members = retry(|| self.client.members()).await;
        *cached = Some(CachedMembers { requested_at, members: members.clone() });
        members
    }

    /// Queues a write, and waits until this task or another one has sent it.
    async fn write(&self, request: WriteRequest) -> Result<(), ClientError> {
        let (done, outcome) = oneshot::channel();
        lock(&self.queue).push(QueuedWrite { request, done });

        let write_lock = self.write_lock.lock().await;
        self.flush().await;
        drop(write_lock);
        outcome.await.unwrap_or_else(|_| {
            let why = "the task of another machine has stopped".to_owned();
            Err(ClientError::Disconnected { request: "a write".to_owned(), why })
        })
    }

    /// Sends all queued writes in one request. If the cluster rejects that request, sends each
    /// write separately, so that one invalid write does not fail the others.
    async fn flush(&self) {
        let queue = std::mem::take(&mut *lock(&self.queue));
        if queue.is_empty() {
            return;
        }

        let notes: Vec<&str> = queue.iter().map(|write| write.request.note.as_str()).collect();
        let changes = queue.iter().flat_map(|write| write.request.changes.iter().cloned());
        let all = WriteRequest { note: notes.join(", "), changes: changes.collect() };
        let _permit = self.permits.acquire().await;
        let written = retry(|| self.client.write_document(&all)).await;

        let is_merged = queue.len() > 1;
        for QueuedWrite { request, done } in queue {
            let result = match &written {
                Err(error) if is_merged && !error.is_agent_gone() => {
                    self.client.write_document(&request).await
                }
                written => written.clone(),
            };
            // The caller may have been cancelled.
            let _ = done.send(result);
        }
    }
}

/// Retries an idempotent request until the agent responds or [`RESTART_TIMEOUT`] has passed.
async fn retry<T, F>(send: impl Fn() -> F) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let delays = Backoff::constant(RESTART_INTERVAL).delays_within(RESTART_TIMEOUT);
    send.retry(delays).when(ClientError::is_agent_gone).await
}

#[cfg(test)]
mod tests {
    use raptor_api::AgentError;
    use raptor_model::FieldChange;

    use super::*;

    /// A fake transport that counts reads, records writes, and rejects writes whose note contains
    /// `bad`.
    #[derive(Default)]
    struct CountingClient {
        gate: tokio::sync::Mutex<()>,
        notes: Mutex<Vec<String>>,
        reads: Mutex<usize>,
    }

    #[async_trait]
    impl Transport for CountingClient {
        async fn send(&self, request: RawRequest) -> Result<RawResponse, ClientError> {
            let Some(WriteRequest { note, .. }) = request.parse() else {
                *self.reads.lock().unwrap() += 1;
                let _open = self.gate.lock().await;
                return json_response(&Vec::<Member>::new());
            };
            self.notes.lock().unwrap().push(note.clone());
            let _open = self.gate.lock().await;
            if note.contains("bad") { refused() } else { json_response(&()) }
        }
    }

    fn request(note: &str) -> WriteRequest {
        let changes = vec![FieldChange::Unset { path: format!("a.{note}").parse().unwrap() }];
        WriteRequest { note: note.to_owned(), changes }
    }

    fn gone<T>() -> Result<T, ClientError> {
        Err(ClientError::Unreachable { socket: "/x".into(), why: "nobody listens".to_owned() })
    }

    fn refused<T>() -> Result<T, ClientError> {
        Err(AgentError::Invalid("no".to_owned()).into())
    }

    #[tokio::test(start_paused = true)]
    async fn requests_are_retried_while_the_agent_restarts_but_not_when_refused() {
        let tries = std::cell::Cell::new(0);
        let restarting = || async {
            tries.set(tries.get() + 1);
            if tries.get() < 5 { gone() } else { Ok(tries.get()) }
        };
        assert_eq!(retry(restarting).await, Ok(5));
        assert_eq!(retry(|| async { gone::<()>() }).await, gone());
        let began = tokio::time::Instant::now();
        assert_eq!(retry(|| async { refused::<()>() }).await, refused());
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test]
    async fn concurrent_writes_are_batched_and_only_the_invalid_one_fails() {
        let counting = Arc::new(CountingClient::default());
        let shared = with_batching(ApiClient::with_transport(counting.clone()));
        let closed = counting.gate.lock().await;
        let requests = ["one", "two", "bad", "four"].map(request);
        let notes = requests.iter().map(|request| shared.write_document(request));
        let reads = (0..5).map(|_| shared.members());
        let all = async {
            tokio::join!(
                futures_util::future::join_all(notes),
                futures_util::future::join_all(reads)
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
        assert_eq!(*counting.reads.lock().unwrap(), 2);
        let notes = counting.notes.lock().unwrap().clone();
        assert_eq!(notes, ["one", "two, bad, four", "two", "bad", "four"]);
    }
}
