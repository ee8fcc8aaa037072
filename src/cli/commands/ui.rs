//! `raptor ui`: serves the web UI, and prints its one-time login links.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt as _;
use raptor_client::error::CommandError;
use raptor_model::Timestamp;
use raptor_sys::clock::wall_clock;
use raptor_sys::task::spawn_blocking;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use serde::Serialize;
use tokio::sync::mpsc;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, ignore_closed_pipe, print_stream_item};
use crate::cli::web::login::LINK_LIFETIME;
use crate::cli::web::{Server, browser, listener};

/// How often the command checks whether it is in the foreground again, while it runs as a
/// background job.
const BACKGROUND_INTERVAL: Duration = Duration::from_millis(500);

/// Open the web UI in your browser
///
/// This command serves the web UI on this host only, until you press Ctrl-C. The members open no
/// port for it.
///
/// raptor prints a login link that works once and expires after five minutes. Press Enter to get
/// another link. If there is no cluster, the web UI shows the network simulator.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor ui                             Open the web UI for the current cluster
  raptor ui --connect root@10.0.0.7     Connect through a specific member
  raptor ui --read-only                 Disable all actions, such as for a wall display
  raptor ui --no-browser --port 8800    Only print the link, and use a fixed port")]
pub struct UiArguments {
    /// Port to listen on at 127.0.0.1, or 0 for any free port [default: 4864 if it is free]
    #[arg(long, value_name = "N")]
    pub port: Option<u16>,

    /// Print the login link without opening a browser
    #[arg(long)]
    pub no_browser: bool,

    /// Disable all actions in the web UI, including chat notes and pings
    #[arg(long)]
    pub read_only: bool,
}

#[derive(Debug, Serialize)]
struct UiPlan {
    port: u16,
    read_only: bool,
}

impl Report for UiPlan {
    fn text(&self, text: &mut ReportText) {
        let how = if self.read_only { ", read-only" } else { "" };
        text.line(format!("serve the web UI at http://127.0.0.1:{}/{how}", self.port));
    }
}

#[derive(Debug, Serialize)]
struct LoginLink {
    expires_at: Timestamp,
    url: String,
}

impl Report for LoginLink {
    fn text(&self, text: &mut ReportText) {
        text.line(&self.url);
    }
}

#[allow(clippy::unnecessary_wraps)] // All commands have this signature.
pub fn run(globals: &GlobalOptions, arguments: UiArguments) -> CommandResult<'_> {
    let port = arguments.port.unwrap_or(listener::DEFAULT_PORT);
    Ok(Outcome::change(UiPlan { port, read_only: arguments.read_only }, serve(globals, arguments)))
}

async fn serve(globals: &GlobalOptions, arguments: UiArguments) -> CommandResult<'_> {
    let (listener, port) = listener::bind(arguments.port).await?;
    let server = Arc::new(Server::new(globals, port, arguments.read_only)?);
    print_link(globals, &server)?;
    globals.remark("The link works once and expires in five minutes. Press Enter for a new link, or Ctrl-C to quit.");

    let opening = async {
        match browser::program() {
            // The browser gets its own link, so that the printed link still works if the browser
            // cannot read the file.
            Some(program) if !arguments.no_browser => {
                Ok(browser::open(globals, program, &server.create_login_link()?).await)
            }
            _ => Ok(None),
        }
    };
    let printing = async {
        let mut presses = watch_enter_key();
        while presses.recv().await.is_some() {
            print_link(globals, &server)?;
        }
        Ok(())
    };
    let serving = Box::pin(server.run(listener)).map(Ok::<_, CommandError>);
    let (_file, (), never) = tokio::try_join!(opening, printing, serving)?;
    match never {}
}

fn print_link(globals: &GlobalOptions, server: &Server) -> Result<(), CommandError> {
    let link = LoginLink {
        expires_at: wall_clock().after(LINK_LIFETIME),
        url: server.create_login_link()?,
    };
    ignore_closed_pipe(print_stream_item(&link, globals.style()))
}

/// Returns a channel that receives a message whenever the user presses Enter. It closes when
/// standard input does.
fn watch_enter_key() -> mpsc::Receiver<()> {
    let (sender, presses) = mpsc::channel(1);
    let _detached = spawn_blocking(move || {
        let stdin = io::stdin();
        let mut buffer = [0; 256];
        while !sender.is_closed() {
            if poll(&mut [PollFd::new(&stdin, PollFlags::IN)], None) == Err(Errno::INTR) {
                continue;
            }
            // A background job that reads from its terminal is suspended, which would freeze the
            // web UI.
            let foreground = rustix::termios::tcgetpgrp(&stdin);
            if foreground.is_ok_and(|group| group != rustix::process::getpgrp()) {
                std::thread::sleep(BACKGROUND_INTERVAL);
                continue;
            }
            let Ok(length @ 1..) = rustix::io::read(&stdin, &mut buffer) else { return };
            if buffer[..length].contains(&b'\n') {
                let _ = sender.blocking_send(());
            }
        }
    });
    presses
}
