//! Keeps the end of what a program writes to standard error, for error messages.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt};

const TAIL_SIZE_MAX: usize = 8 * 1024;
const TAIL_LINES_MAX: usize = 12;

/// The last [`TAIL_SIZE_MAX`] bytes of `source`.
pub async fn last_bytes(source: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    keep_end(source, &mut bytes).await?;
    Ok(bytes)
}

/// Like [`last_bytes`], but also available before `source` ends.
pub async fn keep_end(
    source: Option<impl AsyncRead + Unpin>,
    kept: &mut Vec<u8>,
) -> io::Result<()> {
    let Some(mut source) = source else { return Ok(()) };
    let mut chunk = [0u8; 4096];
    loop {
        let count = source.read(&mut chunk).await?;
        if count == 0 {
            return Ok(());
        }
        kept.extend_from_slice(&chunk[..count]);
        kept.drain(..kept.len().saturating_sub(TAIL_SIZE_MAX));
    }
}

/// Whether a line only points to the program's help.
fn is_pointer_to_help(line: &str) -> bool {
    (line.starts_with("See '") || line.starts_with("Run '")) && line.contains("--help")
}

/// The last informative lines, without control characters.
pub fn last_lines(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let lines: Vec<&str> = text
        .lines()
        .map(str::trim_end)
        .filter(|line| !line.is_empty() && !is_pointer_to_help(line))
        .collect();
    let shown = &lines[lines.len().saturating_sub(TAIL_LINES_MAX)..];
    shown
        .join("\n")
        .chars()
        .filter(|character| *character == '\n' || !character.is_control())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_error_output_is_cut_to_its_last_lines() {
        let long =
            (0..50).fold(String::new(), |text, line| text + &format!("line \x1b[31m{line}\n"));
        let shown = last_lines(format!("{long}See 'docker run --help'.\n").as_bytes());
        assert_eq!(shown.lines().count(), TAIL_LINES_MAX);
        assert!(shown.ends_with("line [31m49") && !shown.contains('\x1b'));
    }
}
