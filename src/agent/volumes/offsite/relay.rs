//! The agent's side of a backup target that a command relays. See [`raptor_api::relayed_target`].

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;
use std::time::Duration;

use raptor_api::relayed_target::{
    FileOperation, FileRequest, FileResponse, Frame, GetRelayedFile, RelayedTarget,
};
use raptor_api::{AgentError, ClientError, UpgradedStream};
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::io::{AsyncReadExt as _, DuplexStream, duplex};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::volumes::VolumeContext;

const BUFFER_SIZE: usize = 256 * 1024;

/// How long the command may take to transfer one file.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3600);

/// A request that waits for its turn on the command's stream.
struct Call {
    request: Frame<FileRequest>,
    reply: oneshot::Sender<Frame<FileResponse>>,
}

/// The targets that commands are relaying to this member, keyed by their tokens.
#[derive(Default)]
pub(crate) struct Relays(Mutex<BTreeMap<u64, mpsc::Sender<Call>>>);

/// Registers a relayed target, and returns the command's end of its stream.
pub(crate) fn accept(agent: &VolumeContext, token: u64) -> UpgradedStream {
    let (own_end, command_end) = duplex(BUFFER_SIZE);
    let (sender, calls) = mpsc::channel(1);
    lock(&agent.copies.relays.0).insert(token, sender);

    let copies = agent.copies.clone();
    spawn(async move {
        if let Err(error) = forward_calls(own_end, calls).await {
            tracing::warn!(%error, "the connection to a relayed backup target has failed");
        }
        lock(&copies.relays.0).remove(&token);
    });
    Box::new(command_end)
}

/// Sends `calls` to the command one at a time, until the command closes the stream.
async fn forward_calls(
    mut stream: DuplexStream,
    mut calls: mpsc::Receiver<Call>,
) -> io::Result<()> {
    loop {
        let call = tokio::select! {
            call = calls.recv() => call,
            // The command sends nothing unasked, so this only completes when the stream closes.
            _ = stream.read_u8() => None,
        };
        let Some(Call { request, reply }) = call else { return Ok(()) };

        let exchange = async {
            request.write(&mut stream).await?;
            Frame::read(&mut stream).await
        };
        let response = timeout(TRANSFER_TIMEOUT, exchange).await??;
        // The caller may have been cancelled.
        let _ = reply.send(response);
    }
}

impl Relays {
    /// Performs an operation on the file `name` of a target that is relayed to this member. Returns
    /// the content of the response, or `None` if the file to read is missing.
    pub(crate) async fn perform(
        &self,
        token: u64,
        operation: FileOperation,
        name: String,
        content: Vec<u8>,
    ) -> Result<Option<Vec<u8>>, AgentError> {
        let gone = || {
            AgentError::Unavailable(
                "the command that named the backup target has exited".to_owned(),
            )
        };
        let calls = lock(&self.0).get(&token).cloned().ok_or_else(gone)?;

        let request = Frame { head: FileRequest { operation, name }, content };
        let (reply, response) = oneshot::channel();
        calls.send(Call { request, reply }).await.map_err(|_| gone())?;

        let response = response.await.map_err(|_| gone())?;
        match response.head {
            FileResponse::Done => Ok(Some(response.content)),
            FileResponse::Missing => Ok(None),
            FileResponse::Failed(reason) => Err(AgentError::Unavailable(reason)),
        }
    }
}

/// Reads a file of `target`, which may be relayed to any member. Returns `None` if it is missing.
pub(super) async fn read(
    agent: &VolumeContext,
    target: RelayedTarget,
    name: String,
) -> Result<Option<Vec<u8>>, AgentError> {
    let request = GetRelayedFile { token: target.token, name };
    match agent.api.client(target.node).download(&request).await {
        Ok(content) => Ok(Some(content)),
        Err(ClientError::Rejected(AgentError::NotFound(_))) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
