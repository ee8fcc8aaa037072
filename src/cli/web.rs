//! The HTTP server of `raptor ui`. It serves the files in `page/` to a browser on this host, and is
//! the web UI's only connection to the cluster.
//!
//! `listener` accepts connections, `guard` authorises each request, and `routes` responds to it.
//! Responses come from the cluster state that `shared_watch` follows, or from `actions`.

mod actions;
mod board;
pub(crate) mod browser;
mod dialog_ui;
mod error_response;
mod guard;
pub(crate) mod listener;
pub(crate) mod login;
mod overview;
mod routes;
mod shared_watch;

use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use data_encoding::BASE32_NOPAD;
use raptor_client::error::{CommandError, ErrorKind};
use raptor_sys::clock::{self, wall_clock};
use raptor_sys::sync::lock;
use tokio::net::TcpListener;

use crate::cli::global_options::GlobalOptions;
use crate::cli::web::guard::Guard;
use crate::cli::web::login::UnusedLoginLinks;
use crate::cli::web::routes::ConcurrencyLimits;
use crate::cli::web::shared_watch::SharedWatch;

/// The state that all connections to the web UI share.
pub struct Server {
    globals: GlobalOptions,
    guard: Guard,
    links: Mutex<UnusedLoginLinks>,
    watch: SharedWatch,
    limits: ConcurrencyLimits,
}

impl Server {
    pub fn new(
        globals: &GlobalOptions,
        port: u16,
        is_read_only: bool,
    ) -> Result<Self, CommandError> {
        Ok(Self {
            globals: globals.clone(),
            guard: Guard { port, token: new_secret()?, is_read_only },
            links: Mutex::default(),
            watch: SharedWatch::new(globals, is_read_only),
            limits: ConcurrencyLimits::default(),
        })
    }

    /// Creates a one-time login link. The secret is in the URL's fragment, which a browser never
    /// sends in a request.
    pub fn create_login_link(&self) -> Result<String, CommandError> {
        let secret = new_secret()?;
        let link = format!("http://127.0.0.1:{}/#{secret}", self.guard.port);
        lock(&self.links).add(secret, wall_clock());
        Ok(link)
    }

    /// Serves the web UI and watches the cluster. Dropping the future closes the port and all
    /// connections.
    pub async fn run(self: &Arc<Self>, listener: TcpListener) -> Infallible {
        tokio::select! {
            never = listener::serve(listener, Arc::clone(self)) => never,
            never = self.watch.connect_and_publish(&self.globals) => never,
            never = self.watch.follow_ring_laps() => never,
        }
    }
}

fn new_secret() -> Result<String, CommandError> {
    let random = clock::random_bytes::<20>()
        .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
    Ok(BASE32_NOPAD.encode(&random).to_ascii_lowercase())
}
