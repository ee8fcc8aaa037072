//! Opens the login link in the user's browser.
//!
//! Every user on the host can read a process's arguments, so the browser gets a private file that
//! redirects to the link.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::Stdio;

use raptor_model::Platform;
use tempfile::NamedTempFile;
use tokio::process::{Child, Command};

use crate::cli::global_options::GlobalOptions;

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Returns the command that opens a file in the browser.
///
/// Returns `None` if there is no desktop, because the command would then start a text browser in
/// the terminal.
pub fn program() -> Option<OsString> {
    program_on(Platform::CURRENT, variable)
}

fn program_on(platform: Platform, variable: impl Fn(&str) -> Option<OsString>) -> Option<OsString> {
    variable("BROWSER").or_else(|| match platform {
        Platform::Linux => {
            variable("DISPLAY").or(variable("WAYLAND_DISPLAY")).map(|_| "xdg-open".into())
        }
        Platform::MacOs if variable("SSH_CONNECTION").is_some() => None,
        Platform::MacOs => Some("open".into()),
    })
}

/// Opens `link` with `program`, and returns the redirect file, or `None` if that failed.
///
/// Dropping the file deletes it. The caller must keep it, because the browser may read it after
/// `program` has exited.
pub async fn open(globals: &GlobalOptions, program: OsString, link: &str) -> Option<NamedTempFile> {
    let name = program.display().to_string();
    let reason = match start(program, link) {
        Ok((file, mut child)) => match child.wait().await {
            Ok(status) if !status.success() => status.to_string(),
            _ => return Some(file),
        },
        Err(error) => error.to_string(),
    };
    globals.note(&format!("cannot open a browser with {name} ({reason}): open the link yourself"));
    None
}

fn start(program: OsString, link: &str) -> io::Result<(NamedTempFile, Child)> {
    let directory = variable("XDG_RUNTIME_DIR").map(PathBuf::from).filter(|path| path.is_dir());
    // `tempfile` creates the file with mode 0600.
    let mut file = tempfile::Builder::new()
        .prefix("raptor-ui-")
        .suffix(".html")
        .tempfile_in(directory.unwrap_or_else(std::env::temp_dir))?;
    writeln!(
        file,
        "<!doctype html><meta http-equiv=\"refresh\" content=\"0; url={link}\"><title>raptor</title>\
         <a href=\"{link}\">Open raptor</a>"
    )?;
    let mut command = Command::new(program);
    command.arg(file.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // Use a separate process group, so that Ctrl-C does not terminate the browser.
    let child = command.process_group(0).spawn()?;
    Ok((file, child))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn browser_is_opened_only_on_a_desktop() {
        for (platform, set, expected) in [
            (Platform::Linux, "", None),
            (Platform::Linux, "WAYLAND_DISPLAY", Some("xdg-open")),
            (Platform::MacOs, "DISPLAY", Some("open")),
            (Platform::MacOs, "SSH_CONNECTION", None),
            (Platform::MacOs, "BROWSER", Some("mine")),
        ] {
            let found = program_on(platform, |name| (name == set).then(|| "mine".into()));
            assert_eq!(found, expected.map(OsString::from), "{platform:?} with {set}");
        }
    }
}
