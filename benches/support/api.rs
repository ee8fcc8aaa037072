//! Queries an agent's API without starting a process, so that queries are cheap.

use std::io;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

/// An agent's unix socket.
#[derive(Debug, Clone)]
pub struct Api(PathBuf);

impl Api {
    /// Creates a client for the agent that listens at `socket`.
    pub fn new(socket: &Path) -> Self {
        Self(socket.to_owned())
    }

    /// Sends `GET PATH`. Returns `None` if the agent does not respond or the object does not exist.
    pub fn get(&self, path: &str) -> Option<Value> {
        self.send(&format!("GET {path} HTTP/1.1\r\nHost: raptor\r\nConnection: close\r\n\r\n"))
    }

    /// Sets one key of the document and waits for the confirmation.
    pub fn set(&self, path: &str, value: &Value) -> Option<Value> {
        self.set_all(&[(path.to_owned(), value.clone())])
    }

    /// Sets several keys in one write.
    pub fn set_all(&self, values: &[(String, Value)]) -> Option<Value> {
        let changes: Vec<Value> = values
            .iter()
            .map(|(path, value)| serde_json::json!({"change": "set", "path": path, "value": value}))
            .collect();
        self.post("/v1/document", &serde_json::json!({"note": "measured", "changes": changes}))
    }

    pub fn post(&self, path: &str, body: &Value) -> Option<Value> {
        let body = body.to_string();
        let length = body.len();
        self.send(&format!(
            "POST {path} HTTP/1.1\r\nHost: raptor\r\nConnection: close\r\n\
             Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
        ))
    }

    fn send(&self, request: &str) -> Option<Value> {
        let response = self.exchange(request).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        head.starts_with("HTTP/1.1 200").then(|| serde_json::from_str(body).ok())?
    }

    fn exchange(&self, request: &str) -> io::Result<String> {
        let mut stream = UnixStream::connect(&self.0)?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    }

    /// Returns the status that this member reports for the member `name`.
    pub fn status_of(&self, name: &str) -> Option<String> {
        let members = self.get("/v1/members")?;
        let member = members.as_array()?.iter().find(|member| member["name"] == name)?;
        Some(member["status"].as_str()?.to_owned())
    }

    /// Returns the number of members that this member reports as alive.
    pub fn alive(&self) -> usize {
        self.names_alive().len()
    }

    /// Returns the names of the members that this member reports as alive.
    pub fn names_alive(&self) -> Vec<String> {
        let members = self.get("/v1/members").unwrap_or_default();
        let is_alive = |member: &&Value| member["status"] == "alive";
        let alive = members.as_array().into_iter().flatten().filter(is_alive);
        alive.filter_map(|member| Some(member["name"].as_str()?.to_owned())).collect()
    }
}
