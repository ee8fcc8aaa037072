//! Runs small TCP and HTTP servers on loopback, as targets for connections through the mesh.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::{fs, thread};

/// A server with a thread for each connection. It runs until the test process exits.
pub struct Service {
    pub port: u16,
}

impl Service {
    /// Handles each connection with `serve`.
    pub fn new(serve: impl Fn(TcpStream) + Send + Sync + Clone + 'static) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                let serve = serve.clone();
                thread::spawn(move || serve(connection));
            }
        });
        Self { port }
    }

    /// Reads all input, and then responds with `before` followed by the input.
    pub fn after_the_end(before: &'static str) -> Self {
        Self::new(move |mut connection| {
            let mut bytes = before.as_bytes().to_vec();
            connection.read_to_end(&mut bytes).unwrap();
            // A client may already have closed the connection.
            let _ = connection.write_all(&bytes);
        })
    }

    /// Accepts connections and never reads from them.
    pub fn that_never_reads() -> Self {
        Self::new(|connection| {
            thread::park();
            drop(connection);
        })
    }

    /// Responds to every HTTP request with this text.
    pub fn http(text: &'static str) -> Self {
        Self::web(move |_| Some(text.into()))
    }

    /// Serves the files in `directory` over HTTP.
    pub fn files(directory: PathBuf) -> Self {
        Self::web(move |name| fs::read(directory.join(name)).ok())
    }

    /// Responds to HTTP requests with the content of the requested path, or with status 404.
    fn web(content: impl Fn(&str) -> Option<Vec<u8>> + Send + Sync + Clone + 'static) -> Self {
        Self::new(move |mut connection| {
            let lines = BufReader::new(connection.try_clone().unwrap()).lines();
            let mut head = lines.map_while(Result::ok).take_while(|line| !line.is_empty());
            let request = head.next().unwrap_or_default();
            head.for_each(drop);
            let path = request.split(' ').nth(1).unwrap_or_default();
            let found = content(path.trim_start_matches('/'));
            let status = if found.is_some() { "200 OK" } else { "404 Not Found" };
            let body = found.unwrap_or_default();
            let head = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n", body.len());
            let _ = connection.write_all(&[head.as_bytes(), &body].concat());
            let _ = connection.shutdown(Shutdown::Write);
        })
    }
}

/// Returns a loopback port on which nothing listens.
pub fn closed_port() -> u16 {
    TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port()
}
