//! Spawns tokio tasks without instantiating tokio's task machinery for each caller.
//!
//! The compiler generates about a hundred functions for every type of future or closure that is
//! passed to tokio, and for futures it does so once per scheduler. The functions here erase that
//! type first, which costs an allocation per task. For the same reason, box a future before adding
//! it to a `JoinSet`.

use std::any::Any;
use std::pin::Pin;
use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::sleep;

use crate::simulation;

/// The usual stack size of a main thread on Linux. Only the used part takes memory.
const MAIN_STACK_BYTES: usize = 8 * 1024 * 1024;

/// Runs `future` in the background, like [`tokio::spawn`].
#[track_caller]
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let future: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(future);
    tokio::spawn(future)
}

/// Runs `work` on a thread that may block, like [`tokio::task::spawn_blocking`].
///
/// The work starts immediately, and continues even if the returned future is dropped.
///
/// # Errors
///
/// The future returns an error if `work` panics, or if the runtime shuts down before `work` starts.
#[track_caller]
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Send {
    let work: Box<dyn FnOnce() -> AnyOutput + Send> = Box::new(|| Box::new(work()));
    let task = match simulation::current() {
        // A thread would finish at a moment that the simulation does not control.
        Some(kernel) => spawn(async move {
            sleep(kernel.disk_latency()).await;
            work()
        }),
        #[allow(clippy::disallowed_methods, reason = "this is the replacement")]
        None => tokio::task::spawn_blocking(work),
    };
    join_as(task)
}

/// A thread that handles the jobs of a queue in order. Dropping it waits for the remaining jobs, so
/// drop the queue's sender first.
#[derive(Debug, Default)]
pub struct QueueThread {
    _thread: JoinOnDrop,
}

impl QueueThread {
    /// Calls `handle` for each job. `handle` may block, and may take further jobs from the queue.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot create the thread.
    pub fn start<T: Send + 'static>(
        name: &str,
        mut queue: UnboundedReceiver<T>,
        mut handle: impl FnMut(T, &mut UnboundedReceiver<T>) + Send + 'static,
    ) -> io::Result<Self> {
        if let Some(kernel) = simulation::current() {
            spawn(async move {
                while let Some(job) = queue.recv().await {
                    sleep(kernel.disk_latency()).await;
                    handle(job, &mut queue);
                }
            });
            return Ok(Self::default());
        }

        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
            while let Some(job) = queue.blocking_recv() {
                handle(job, &mut queue);
            }
        })?;
        Ok(Self { _thread: JoinOnDrop(Some(thread)) })
    }
}

/// A thread with a tokio runtime of its own, whose tasks keep running while other threads are busy
/// or blocked. Dropping it cancels those tasks. A simulation uses the current runtime instead.
#[derive(Debug)]
pub struct RuntimeThread {
    handle: Handle,
    /// Dropping the sender stops the thread, so this field must come before the thread.
    _stop: Option<oneshot::Sender<()>>,
    _thread: JoinOnDrop,
}

impl RuntimeThread {
    /// Starts a thread called `name`, and waits until its runtime is ready.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot create the thread or its event queue.
    pub async fn start(name: &str) -> io::Result<Self> {
        if simulation::current().is_some() {
            return Ok(Self { handle: Handle::current(), _stop: None, _thread: JoinOnDrop(None) });
        }

        let (stop, stopped) = oneshot::channel();
        let (report, started) = oneshot::channel();
        let thread = thread::Builder::new()
            .name(name.to_owned())
            .stack_size(MAIN_STACK_BYTES)
            .spawn(move || match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    let _ = report.send(Ok(runtime.handle().clone()));
                    let _ = runtime.block_on(stopped);
                    runtime.shutdown_background();
                }
                Err(error) => drop(report.send(Err(error))),
            })?;

        let handle = started.await.map_err(io::Error::other)??;
        Ok(Self { handle, _stop: Some(stop), _thread: JoinOnDrop(Some(thread)) })
    }

    /// Calls `create` on the current thread. The sockets, timers and tasks that it creates belong
    /// to this runtime.
    pub fn enter<T>(&self, create: impl FnOnce() -> T) -> T {
        let _context = self.handle.enter();
        create()
    }
}

/// A handle that joins its thread when it is dropped. It is empty in a simulation, which has no
/// threads.
#[derive(Debug, Default)]
struct JoinOnDrop(Option<thread::JoinHandle<()>>);

impl Drop for JoinOnDrop {
    fn drop(&mut self) {
        if let Some(thread) = self.0.take() {
            let _ = thread.join();
        }
    }
}

type AnyOutput = Box<dyn Any + Send>;

/// Waits for `task`, and restores the type of its output.
async fn join_as<T: 'static>(task: JoinHandle<AnyOutput>) -> Result<T, JoinError> {
    match task.await?.downcast() {
        Ok(output) => Ok(*output),
        Err(_) => unreachable!("`spawn_blocking` boxes a value of this type"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn blocking_work_returns_its_output_or_its_panic() {
        assert_eq!(spawn_blocking(|| "output").await.unwrap(), "output");

        let error = spawn_blocking::<()>(|| panic!("on purpose")).await.unwrap_err();
        assert!(error.is_panic());
    }

    #[tokio::test]
    async fn blocking_work_runs_even_if_nobody_waits_for_it() {
        let (sender, receiver) = oneshot::channel();
        drop(spawn_blocking(|| sender.send(())));
        receiver.await.unwrap();
    }
}
