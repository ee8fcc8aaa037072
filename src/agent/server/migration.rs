//! Serves the one request that agents with member state 1 need in order to be upgraded. The member
//! that received the binary from the command may be upgraded before they have downloaded it.

use std::io::SeekFrom;
use std::time::Duration;

use quinn::SendStream;
use raptor_api::AgentError;
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};

use crate::peers::client::{unavailable, with_timeout, write_body_frame};
use crate::server::context::AgentContext;

const FRAME_SIZE: usize = 256 * 1024;
const FRAME_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a binary of the current upgrade from `offset` on. The first frame says whether this member
/// has it, and the end of the stream ends the file.
pub(super) async fn send_upgrade_binary(
    agent: &AgentContext,
    sha256: &str,
    offset: u64,
    send: &mut SendStream,
) -> Result<(), AgentError> {
    let is_binary = agent.cluster().document().is_upgrade_binary(sha256);
    let path = if is_binary { agent.artefacts().find(sha256) } else { None };
    let Some(path) = path else { return write_body_frame(send, &[]).await };

    let mut file = File::open(path).await.map_err(|error| unavailable(&error))?;
    file.seek(SeekFrom::Start(offset)).await.map_err(|error| unavailable(&error))?;
    write_body_frame(send, b"here").await?;
    let mut frame = vec![0; FRAME_SIZE];
    loop {
        match file.read(&mut frame).await.map_err(|error| unavailable(&error))? {
            0 => return Ok(()),
            length => with_timeout(FRAME_TIMEOUT, write_body_frame(send, &frame[..length])).await?,
        }
    }
}
