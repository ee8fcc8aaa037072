//! `raptor ui`: the web page, and the links that lead to it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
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
use crate::cli::output::{Report, Text, print_line, unless_closed};
use crate::cli::web::login::LINK_LIFETIME;
use crate::cli::web::{Server, browser, listener};

/// How often a job in the background looks whether it may read the terminal again.
const BACKGROUND_INTERVAL: Duration = Duration::from_millis(500);

/// Show the cluster in your browser
///
/// The page is served by this command, on this computer only, until Ctrl-C; members open no port for it.
/// It prints a link that logs one browser in. The link works once and for five minutes, and Enter prints
/// another. Without a cluster, the page has the network simulator.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor ui
  raptor ui --connect root@10.0.0.7
  raptor ui --read-only               for a screen that others can touch
  raptor ui --no-browser --port 8800")]
pub struct UiArguments {
    /// Port on 127.0.0.1; 0 for any free one [default: 4864 if it is free]
    #[arg(long, value_name = "N")]
    pub port: Option<u16>,

    /// Only print the link
    #[arg(long)]
    pub no_browser: bool,

    /// Refuse all actions of the page, also notes and pings
    #[arg(long)]
    pub read_only: bool,
}

#[derive(Debug, Serialize)]
struct UiPlan {
    port: u16,
    read_only: bool,
}

impl Report for UiPlan {
    fn text(&self, text: &mut Text) {
        let how = if self.read_only { ", read-only" } else { "" };
        text.line(format!("serve the page at http://127.0.0.1:{}/{how}", self.port));
    }
}

#[derive(Debug, Serialize)]
struct Link {
    expires_at: Timestamp,
    url: String,
}

impl Report for Link {
    fn text(&self, text: &mut Text) {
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
    globals.remark("The link works once, for five minutes. Enter: another link. Ctrl-C: end.");
    let opening = async {
        match browser::program().filter(|_| !arguments.no_browser) {
            // It gets a link of its own, so that the printed one works if it cannot read the file.
            Some(program) => Ok(browser::open(globals, program, &server.new_link()?).await),
            None => Ok(None),
        }
    };
    let printing = async {
        let mut presses = presses_of_enter();
        while presses.recv().await.is_some() {
            print_link(globals, &server)?;
        }
        Ok(())
    };
    let serving = async { Ok::<_, CommandError>(Box::pin(server.run(listener)).await) };
    let (_file, (), never) = tokio::try_join!(opening, printing, serving)?;
    match never {}
}

fn print_link(globals: &GlobalOptions, server: &Server) -> Result<(), CommandError> {
    let link = Link { expires_at: wall_clock().after(LINK_LIFETIME), url: server.new_link()? };
    unless_closed(print_line(&link, globals.style()))
}

/// Ends with the standard input.
fn presses_of_enter() -> mpsc::Receiver<()> {
    let (sender, presses) = mpsc::channel(1);
    let _detached = spawn_blocking(move || {
        let (stdin, mut buffer) = (io::stdin(), [0; 256]);
        while !sender.is_closed() {
            if poll(&mut [PollFd::new(&stdin, PollFlags::IN)], None) == Err(Errno::INTR) {
                continue;
            }
            // A job in the background that reads its terminal is stopped, and the page with it.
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
