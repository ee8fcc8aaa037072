//! `raptor cp`: copies files between this host, members and tasks.

use clap::Args;
use raptor_client::copy::{CopyReport, CopyRequest, CopyRow, plan_copies};
use raptor_client::error::ExitStatus;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, ReportText};

/// Copy files to and from members and containers
///
/// As with `scp`, a remote path is written as `NODE:PATH` for a member, or as `APP/SERVICE:PATH`
/// for a task of a service. If the name of a local file contains a colon, write it as `./a:b`. The
/// member needs no SSH server, and the container needs no tools.
///
/// A relative path starts in the user's home directory on a member, at `/` in a container, and in
/// the working directory of a process. Wildcards in remote paths are not expanded. A path on a host
/// must not follow a symbolic link inside a volume, because a task could have planted that link.
///
/// A file is replaced only after it has been transferred completely. A mounted file is then
/// overwritten in place. The exit status is 3 if only some of the sources were copied.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor cp notes.txt web-1:                   Upload a file to the home directory on web-1
  raptor cp -r web-1:/var/log/nginx .          Download a directory
  raptor cp web-1:dump.sql web-2:/tmp          Copy a file from one member to another
  raptor cp a.conf b.conf shop/web:/etc/app    Copy two files into a container
  raptor cp shop/web.2:/tmp/core .             Download from the second task of a service")]
pub struct CpArguments {
    /// Copy directories recursively
    #[arg(short, long, short_alias = 'R')]
    pub recursive: bool,

    /// Preserve file modes and modification times
    #[arg(short, long)]
    pub preserve: bool,

    /// Files or directories to copy
    #[arg(required = true, value_name = "SOURCE")]
    pub sources: Vec<String>,

    /// Destination, which is either an existing directory or a new name
    #[arg(required = true)]
    pub target: String,
}

pub async fn run(globals: &GlobalOptions, arguments: CpArguments) -> CommandResult<'_> {
    let CpArguments { recursive, preserve, sources, target } = arguments;
    Ok(plan_copies(globals, CopyRequest { sources, target, recursive, preserve }).await?.into())
}

impl Report for CopyReport {
    fn text(&self, text: &mut ReportText) {
        for CopyRow { source, target, copied, error } in &self.copies {
            match (copied, error) {
                (_, Some(error)) => text.stderr_line(format!("error: {error}")),
                (None, None) => text.line(format!("copy {source} to {target}")),
                (Some(_), None) => {}
            }
        }
    }

    fn exit_status(&self) -> ExitStatus {
        self.exit_status()
    }
}
