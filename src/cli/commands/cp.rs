//! `raptor cp`

use clap::Args;
use raptor_client::copy::{CopyReport, CopyRequest, CopyRow, copy};
use raptor_client::error::ExitStatus;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, Text};

/// Copy files to and from members and tasks
///
/// As with scp, a remote path is NODE:PATH or APP/SERVICE:PATH, and TARGET is an existing folder or a new
/// name. Write ./a:b for a file here that has a colon in its name. Relative paths start in the home folder
/// of a member, at / of a container, and in the working folder of a process. Remote wildcards are not
/// expanded. No sshd is needed, and no program in the container. A file is replaced only when all of it has
/// arrived; a mounted file is then written in place. A path on a host may not lead through a link inside a
/// volume, because a task may have planted that link. The exit status is 3 if only some of the sources were
/// copied.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor cp notes.txt web-1:                  into the home folder there
  raptor cp -r web-1:/var/log/nginx .
  raptor cp web-1:dump.sql web-2:/tmp
  raptor cp a.conf b.conf shop/web:/etc/app
  raptor cp shop/web.2:/tmp/core .            from the second task of a service")]
pub struct CpArguments {
    /// Copy folders with all that is in them
    #[arg(short, long, short_alias = 'R')]
    pub recursive: bool,

    /// Keep modes and times of modification
    #[arg(short, long)]
    pub preserve: bool,

    /// Files or folders to copy
    #[arg(required = true, value_name = "SOURCE")]
    pub sources: Vec<String>,

    /// Where to put them
    #[arg(required = true)]
    pub target: String,
}

pub async fn run(globals: &GlobalOptions, arguments: CpArguments) -> CommandResult<'_> {
    let CpArguments { recursive, preserve, sources, target } = arguments;
    Ok(copy(globals, CopyRequest { sources, target, recursive, preserve }).await?.into())
}

impl Report for CopyReport {
    fn text(&self, text: &mut Text) {
        for CopyRow { source, target, copied, error } in &self.copies {
            match (copied, error) {
                (_, Some(error)) => text.message(format!("error: {error}")),
                (None, None) => text.line(format!("copy {source} to {target}")),
                (Some(_), None) => {}
            }
        }
    }

    fn exit_status(&self) -> ExitStatus {
        self.status()
    }
}
