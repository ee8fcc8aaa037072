//! `raptor connect-stream`: `ssh` runs it as its `ProxyCommand`.

use clap::Args;
use raptor_api::request::OpenPort;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use crate::cli::connect::agent;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;

/// Connect standard input and output to a TCP port of a member
#[derive(Debug, Args)]
pub struct ConnectStreamArguments {
    /// Member: name, id or unique prefix of an id
    pub node: String,
    /// Port on that machine
    pub port: u16,
}

/// Copies bytes until either side ends.
///
/// # Errors
/// No agent answers, or the member cannot be reached.
pub async fn run(
    globals: &GlobalOptions,
    arguments: ConnectStreamArguments,
) -> Result<ExitStatus, CliError> {
    let connection = agent::open(globals).await?;
    let stream = connection
        .client
        .upgrade(&OpenPort { node: arguments.node.clone(), port: arguments.port })
        .await?;
    join_stdio(stream).await?;
    Ok(ExitStatus::DONE)
}

/// Copies between a stream and standard input and output until the remote side ends. If the input ends
/// first, the remote side is told, and its remaining output is still printed.
///
/// # Errors
/// Standard output is closed, or the stream broke.
pub async fn join_stdio(stream: impl AsyncRead + AsyncWrite) -> Result<(), CliError> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let upstream = async {
        // A remote side that reads no more input may still send output.
        let _ = tokio::io::copy(&mut tokio::io::stdin(), &mut writer).await;
        let _ = writer.shutdown().await;
        std::future::pending::<()>().await;
    };
    let downstream = async {
        let mut stdout = tokio::io::stdout();
        tokio::io::copy(&mut reader, &mut stdout).await?;
        stdout.flush().await
    };
    tokio::select! {
        result = downstream => result.map_err(CliError::from),
        () = upstream => Ok(()),
    }
}
