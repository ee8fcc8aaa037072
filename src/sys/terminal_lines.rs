//! Reads the output of a command that shows its progress only on a terminal.

use std::io;
use std::os::fd::AsFd;
use std::process::Stdio;

use tokio::io::{AsyncRead, AsyncReadExt};

/// The most bytes of one line that are kept.
const LINE_SIZE_MAX: usize = 4096;

/// A pseudo-terminal for the standard output of a child process.
pub(crate) struct OutputTerminal {
    pub(crate) reader: pty_process::Pty,
    pub(crate) stdout: Stdio,
}

impl OutputTerminal {
    pub(crate) fn open() -> io::Result<Self> {
        let (reader, writer) = pty_process::open().map_err(io::Error::other)?;
        Ok(Self { reader, stdout: writer.as_fd().try_clone_to_owned()?.into() })
    }
}

/// Calls `on_line` for each line of `output` that is not empty. A carriage return ends a line too,
/// because a progress display uses it to draw a line again.
pub(crate) async fn read_lines(
    mut output: impl AsyncRead + Unpin,
    mut on_line: impl FnMut(&str),
) -> io::Result<()> {
    let mut line = Vec::new();
    let mut chunk = vec![0; LINE_SIZE_MAX];
    loop {
        let size = match output.read(&mut chunk).await {
            Ok(0) => return Ok(()),
            Ok(size) => size,
            // Linux reports the end of a pseudo-terminal in this way.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => {
                return Ok(());
            }
            Err(error) => return Err(error),
        };

        for byte in &chunk[..size] {
            let is_end = matches!(byte, b'\r' | b'\n');
            if is_end && !line.is_empty() {
                on_line(&String::from_utf8_lossy(&line));
                line.clear();
            } else if !is_end && line.len() < LINE_SIZE_MAX {
                line.push(*byte);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::docker::{DockerClient, DockerCommand};

    #[tokio::test]
    async fn command_sees_a_terminal_and_each_redrawn_line_is_read() {
        let script = r"test -t 1 && printf '1 MB\r2 MB\r\ndone\n'";
        let mut lines = Vec::new();
        let arguments = ["-c", script];
        let on_line = |line: &str| lines.push(line.to_owned());
        let shell = DockerClient::new("sh");
        shell.run_with_lines(DockerCommand::new(&arguments), on_line).await.unwrap();
        assert_eq!(lines, ["1 MB", "2 MB", "done"]);
    }
}
