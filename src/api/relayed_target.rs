//! Lets the members use a backup target that only a command can reach, such as a directory on the
//! operator's computer.
//!
//! The command opens a stream with [`RelayTarget`]. On that stream the roles are reversed: the
//! agent sends a [`FileRequest`], and the command sends a [`FileResponse`]. The files are
//! encrypted, and the target's credentials never leave the command.

use std::str::FromStr;
use std::{fmt, io};

use raptor_model::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The directory of a backup target that has the volumes of all clusters.
pub const VOLUMES_DIRECTORY: &str = "volumes";

/// The limit in bytes for each part of a frame. It is above the size of any file of a repository.
const PART_SIZE_MAX: u32 = 256 << 20;

/// The prefix of a [`RelayedTarget`]'s name.
const NAME_PREFIX: &str = "relay:";

/// Identifies a relayed target. Its text form can be used in a request wherever the name of a
/// configured target can.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayedTarget {
    /// The member to which the command is connected.
    pub node: NodeId,
    /// A random number that the command has chosen.
    pub token: u64,
}

impl fmt::Display for RelayedTarget {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{NAME_PREFIX}{}:{}", self.node, self.token)
    }
}

impl FromStr for RelayedTarget {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        let rest = name.strip_prefix(NAME_PREFIX).ok_or(())?;
        let (node, token) = rest.split_once(':').ok_or(())?;
        Ok(Self { node: node.parse().map_err(drop)?, token: token.parse().map_err(drop)? })
    }
}

/// Offers a backup target to the members for as long as the resulting stream is open.
#[derive(Debug, Serialize, Deserialize)]
pub struct RelayTarget {
    /// The [`RelayedTarget::token`] of the target.
    pub token: u64,
}

/// Reads a file of a target that a command relays to the receiving member.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetRelayedFile {
    /// The [`RelayedTarget::token`] of the target.
    pub token: u64,
    /// The path of the file within the target.
    pub name: String,
}

/// What an agent asks the command to do with a file of the target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRequest {
    /// What to do with the file.
    pub operation: FileOperation,
    /// The path of the file within the target.
    pub name: String,
}

/// The operation of a [`FileRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileOperation {
    /// Returns the file as the content of the response.
    Read,
    /// Replaces the file with the content of the request.
    Write,
    /// Deletes the file, if it exists.
    Delete,
}

/// The command's response to a [`FileRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileResponse {
    /// The operation has succeeded.
    Done,
    /// The file to read does not exist.
    Missing,
    /// The operation has failed, for the reason in this message.
    Failed(String),
}

/// A request or a response on the stream. Each of its two parts is sent after its length.
#[derive(Debug)]
pub struct Frame<T> {
    /// The request or the response, which is sent as JSON.
    pub head: T,
    /// The content of the file, if the operation transfers a file in this direction.
    pub content: Vec<u8>,
}

impl<T: Serialize + DeserializeOwned> Frame<T> {
    /// Creates a frame without content.
    pub fn empty(head: T) -> Self {
        Self { head, content: Vec::new() }
    }

    /// Writes the frame to `stream`.
    ///
    /// # Errors
    ///
    /// Fails if the stream is closed, or if the content is too large.
    pub async fn write(&self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let head = serde_json::to_vec(&self.head)?;
        for part in [&head, &self.content] {
            let length = u32::try_from(part.len()).unwrap_or(u32::MAX);
            check_length(length)?;
            stream.write_u32(length).await?;
            stream.write_all(part).await?;
        }
        stream.flush().await
    }

    /// Reads the next frame from `stream`.
    ///
    /// # Errors
    ///
    /// Fails if the stream is closed, or if the frame is invalid or too large.
    pub async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let head = read_part(stream).await?;
        let content = read_part(stream).await?;
        Ok(Self { head: serde_json::from_slice(&head)?, content })
    }
}

async fn read_part(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    check_length(length)?;

    let mut part = vec![0; length as usize];
    stream.read_exact(&mut part).await?;
    Ok(part)
}

fn check_length(length: u32) -> io::Result<()> {
    if length > PART_SIZE_MAX {
        return Err(io::Error::other(format!("a file is larger than {} MiB", PART_SIZE_MAX >> 20)));
    }
    Ok(())
}
